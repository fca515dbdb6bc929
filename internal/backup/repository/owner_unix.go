//go:build unix

package repository

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
)

// inheritOwner gives a file or directory that root has just created to the owner of its parent directory. Otherwise one command
// that root runs would leave files that the repository's own user cannot read, and all later backups would fail.
func inheritOwner(path string) error {
	if os.Geteuid() != 0 {
		return nil
	}
	// Both steps use one handle, so the directory's owner cannot obtain a file elsewhere by swapping in a symbolic link.
	parent, err := os.OpenRoot(filepath.Dir(path))
	if err != nil {
		return err
	}
	defer parent.Close() //nolint:errcheck // only a handle
	info, err := parent.Stat(".")
	if err != nil {
		return err
	}
	if owner, ok := info.Sys().(*syscall.Stat_t); ok && owner.Uid != 0 {
		err = parent.Lchown(filepath.Base(path), int(owner.Uid), int(owner.Gid))
	}
	if errors.Is(err, fs.ErrPermission) || errors.Is(err, errors.ErrUnsupported) {
		return nil // the file system chooses the owners, as NFS and CIFS can
	}
	return err
}
