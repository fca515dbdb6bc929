// Package stalldisk provides a disk whose I/O can be held up, like that of a network volume during a hiccup.
//
// The disk is ext4 on a loop device, whose image file bindfs serves through FUSE. While bindfs is suspended,
// every request to the device waits. A program on the disk keeps running, and can still read from and write
// to the page cache, but its syncs do not return. No other file system is affected.
package stalldisk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster"
)

const (
	size           = 8 << 30 // of the sparse image; it must exceed the space that a node keeps free
	commandTimeout = 30 * time.Second
	pollInterval   = 10 * time.Millisecond
)

// Disk is a mounted file system that can stall.
type Disk struct {
	root    string // holds the image and the two mount points
	bindfs  *devcluster.Process
	mounted bool
}

// New creates and mounts a disk. It keeps the image in a new directory below parent, or below the directory
// for temporary files if parent is empty. If this machine lacks something, the error gives the remedy.
func New(ctx context.Context, parent string) (*Disk, error) {
	if err := checkMachine(); err != nil {
		return nil, err
	}
	root, err := os.MkdirTemp(parent, "starling-disk-")
	if err != nil {
		return nil, err
	}
	d := &Disk{root: root}
	if err := d.mount(ctx); err != nil {
		err = fmt.Errorf("cannot mount a stalling disk: %w: it needs FUSE and loop devices, so start a container with --privileged", err)
		return nil, errors.Join(err, d.Close(ctx))
	}
	return d, nil
}

func checkMachine() error {
	if runtime.GOOS != "linux" {
		return errors.New("a stalling disk needs Linux")
	}
	if os.Geteuid() != 0 {
		return errors.New("a stalling disk needs root: run the command with sudo")
	}
	for _, tool := range []string{"bindfs", "mkfs.ext4", "mount", "umount"} {
		if _, err := exec.LookPath(tool); err != nil {
			return fmt.Errorf("a stalling disk needs the program %s: apt-get install bindfs e2fsprogs mount", tool)
		}
	}
	return nil
}

func (d *Disk) mount(ctx context.Context) error {
	backing, served := filepath.Join(d.root, "backing"), filepath.Join(d.root, "served")
	image, servedImage := filepath.Join(backing, "image"), filepath.Join(served, "image")
	err := errors.Join(os.Mkdir(backing, 0o700), os.Mkdir(served, 0o700), os.Mkdir(d.Dir(), 0o700),
		os.WriteFile(image, nil, 0o600), os.Truncate(image, size))
	if err != nil {
		return err
	}
	// Without a journal, a sync makes fewer trips through FUSE, so the disk is not slow between stalls.
	if err := runCommand(ctx, "mkfs.ext4", "-q", "-O", "^has_journal", image); err != nil {
		return err
	}
	cmd := exec.Command("bindfs", "-f", "--xattr-none", backing, served) //nolint:gosec,noctx // our own paths; Close stops it
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}                // so that Ctrl-C does not reach it
	if d.bindfs, err = devcluster.StartProcess(cmd, filepath.Join(d.root, "bindfs.log"), nil); err != nil {
		return err
	}
	if err := d.awaitFile(ctx, servedImage); err != nil {
		return err
	}
	err = runCommand(ctx, "mount", "--no-mtab", "-o", "loop,noinit_itable", servedImage, d.Dir())
	d.mounted = err == nil
	return err
}

// awaitFile waits until bindfs serves the given file.
func (d *Disk) awaitFile(ctx context.Context, path string) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	for d.bindfs.Running() {
		if _, err := os.Stat(path); err == nil {
			return nil
		}
		if err := deadline.Sleep(ctx, pollInterval); err != nil {
			return err
		}
	}
	return fmt.Errorf("bindfs exited: %s", strings.Join(d.bindfs.LogTail(3), "; "))
}

// Dir returns the mount point.
func (d *Disk) Dir() string { return filepath.Join(d.root, "mounted") }

// PID returns the process that serves the disk. The disk stalls for as long as that process is suspended.
func (d *Disk) PID() int { return d.bindfs.PID() }

// Close unmounts and deletes the disk, even if ctx is canceled. No process may have a file open on it.
func (d *Disk) Close(ctx context.Context) error {
	if d.mounted {
		d.bindfs.Signal(syscall.SIGCONT)
		if err := runCommand(ctx, "umount", "--no-mtab", d.Dir()); err != nil {
			return fmt.Errorf("%w: unmount it and %s yourself, and then remove %s", err, filepath.Join(d.root, "served"), d.root)
		}
	}
	if d.bindfs != nil {
		d.bindfs.Signal(syscall.SIGTERM) // it unmounts its own file system
		d.bindfs.Wait()
	}
	return os.RemoveAll(d.root)
}

// runCommand waits for a program to exit, even after Ctrl-C. If mount were interrupted, it would be unknown
// whether there is something to unmount.
func runCommand(ctx context.Context, command ...string) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), commandTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, command[0], command[1:]...) //nolint:gosec // constant programs, and our own paths
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", strings.Join(command, " "), err, bytes.TrimSpace(out))
	}
	return nil
}
