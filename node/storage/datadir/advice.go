package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"syscall"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/storage/engine"
)

// OpenFilesAdvice tells operators how to fix a shortage of file descriptors.
const OpenFilesAdvice = "raise the open file limit (ulimit -n, or LimitNOFILE in systemd)"

// CausedBy reports whether err was caused by one of the given system errors. It also compares error texts,
// because badger keeps only the text of the errors that it passes on.
func CausedBy(err error, by ...syscall.Errno) bool {
	return err != nil && slices.ContainsFunc(by, func(e syscall.Errno) bool {
		return errors.Is(err, e) || strings.Contains(err.Error(), e.Error())
	})
}

// AddAdvice appends a remedy for the operator to an error from opening the data directory dir. It suggests
// another directory only if damage was found. It never suggests emptying this one, because the node cannot
// know whether other nodes have copies of its data.
func AddAdvice(dir string, err error) error {
	var advice string
	switch {
	case err == nil:
		return nil
	case CausedBy(err, syscall.EACCES, syscall.EPERM):
		advice = permissionAdvice(dir, os.Getuid(), os.Getgid())
	case CausedBy(err, syscall.EROFS):
		advice = "mount the file system read-write; if it was mounted that way, check dmesg for disk errors"
	case CausedBy(err, syscall.EIO, syscall.ESTALE, syscall.ENOTCONN, syscall.ENODEV, syscall.ENXIO):
		advice = "the disk or mount is failing, but the data may be intact: check dmesg, then mount it again"
	case CausedBy(err, syscall.ENOLCK, syscall.EOPNOTSUPP):
		advice = "the file system does not support locks or another required feature: use a file system on a local disk"
	case CausedBy(err, syscall.EMFILE, syscall.ENFILE, syscall.ENOMEM):
		advice = OpenFilesAdvice
	case errors.Is(err, engine.ErrDiskFull), CausedBy(err, syscall.ENOSPC, syscall.EDQUOT):
		advice = "free some space outside this directory, move it to a larger disk, or lower min-free if you have set it"
	case errors.Is(err, ErrIncomplete):
		advice = "mount all file systems of the directory and restore any files that were moved; if they are lost, " + kv.KeepDirectory
	case errors.Is(err, engine.ErrCorrupt):
		advice = kv.KeepDirectory
	default:
		return err
	}
	return fmt.Errorf("%w: %s", err, advice)
}

// permissionAdvice explains how to make dir accessible to the given user and group.
func permissionAdvice(dir string, user, group int) string {
	if user == 0 {
		return "the node runs as root but access is still denied: check the mount options, chattr and SELinux"
	}
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return fmt.Sprintf("the node runs as user %d: as root, create the directory with install -d -m 700 -o %d -g %d %s",
			user, user, group, shell.Quote(dir))
	}
	return fmt.Sprintf("the node runs as user %d: as root, give it ownership with chown -R %d:%d %s", user, user, group, shell.Quote(dir))
}
