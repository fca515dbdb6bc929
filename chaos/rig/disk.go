package rig

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
)

// The ioctls of ext4 and xfs.
const (
	ioctlFreeze        = 0xC0045877
	ioctlThaw          = 0xC0045878
	ioctlShutdown      = 0x8004587D
	shutdownNoLogFlush = 2 // neither data nor the journal are written
)

// Disk is a file system in an image file. The kernel frees its loop device with the mount.
type Disk struct {
	dir    string
	root   *os.File // nil while the disk is not mounted
	frozen bool
}

// CheckMount returns the reason why an isolated process cannot make a disk, or nil.
func CheckMount(filesystem string) error {
	if _, err := os.Stat("/dev/loop-control"); err != nil {
		return fmt.Errorf("needs loop devices: %w", err)
	}
	return CheckInstalled("mount", "umount", "mkfs."+filesystem)
}

// NewDisk mounts a new file system on dir. The sparse image lies beside dir.
func NewDisk(ctx context.Context, dir, filesystem string, size int64) (*Disk, error) {
	if _, ok := Isolated(); !ok {
		return nil, errNotIsolated
	}
	d := &Disk{dir: dir}
	if err := errors.Join(os.MkdirAll(dir, 0o700), os.WriteFile(d.imagePath(), nil, 0o600), os.Truncate(d.imagePath(), size)); err != nil {
		return nil, err
	}
	format := []string{"mkfs." + filesystem, "-q", d.imagePath()}
	if filesystem == "ext4" { // nodes run as root here, and would get the reserved blocks of a full disk
		format = append(format, "-m0", "-Elazy_journal_init=1")
	}
	if err := runCommand(ctx, format...); err != nil {
		return nil, err
	}
	return d, d.Mount(ctx)
}

func (d *Disk) imagePath() string   { return d.dir + ".img" }
func (d *Disk) ballastPath() string { return filepath.Join(d.dir, "ballast") }

// Mount mounts the disk, which replays its journal.
func (d *Disk) Mount(ctx context.Context) error {
	if err := runCommand(context.WithoutCancel(ctx), "mount", "--no-mtab", "-o", "loop", d.imagePath(), d.dir); err != nil {
		return err
	}
	// Every ioctl goes through this handle. On a bare mount point it would hit the machine's own file system.
	inner, err := deviceOf(d.dir)
	if outer, _ := deviceOf(d.imagePath()); err != nil || inner == outer {
		return errors.Join(fmt.Errorf("%s is not mounted", d.dir), err)
	}
	d.root, err = os.Open(d.dir)
	return err
}

// Unmount unmounts the disk, on which no process may have a file open.
func (d *Disk) Unmount(ctx context.Context) error {
	if d.root == nil {
		return nil
	}
	err := errors.Join(d.Thaw(), d.root.Close())
	d.root = nil
	return errors.Join(err, runCommand(context.WithoutCancel(ctx), "umount", "--no-mtab", d.dir))
}

// Device returns the loop device as major:minor.
func (d *Disk) Device() (string, error) { return deviceOf(d.dir) }

// Freeze blocks all writes until [Disk.Thaw].
func (d *Disk) Freeze() error {
	err := sendIoctl(d.root, ioctlFreeze, 0)
	d.frozen = err == nil
	return err
}

// Thaw lets writes go on, if the disk is frozen.
func (d *Disk) Thaw() error {
	if !d.frozen {
		return nil
	}
	d.frozen = false
	return sendIoctl(d.root, ioctlThaw, 0)
}

// CutPower drops all writes that have not reached the device, and fails all further ones until
// the disk is mounted again.
func (d *Disk) CutPower() error { return sendIoctl(d.root, ioctlShutdown, shutdownNoLogFlush) }

// Fill takes all free space at once.
func (d *Disk) Fill() error {
	f, err := os.Create(d.ballastPath())
	if err != nil {
		return err
	}
	for at, step := int64(0), int64(1<<30); step >= 4096; {
		switch err := allocateSpace(f, at, step); {
		case err == nil:
			at += step
		case errors.Is(err, syscall.ENOSPC):
			step /= 2
		default:
			return errors.Join(os.NewSyscallError("fallocate", err), f.Close())
		}
	}
	return f.Close()
}

// Free returns the space that [Disk.Fill] took.
func (d *Disk) Free() error { return os.Remove(d.ballastPath()) }

// ChangeBootID shows new processes another boot id, which it keeps in dir. A node tells a power cut
// from a kill by that id.
func ChangeBootID(ctx context.Context, dir string) error {
	if _, ok := Isolated(); !ok {
		return errNotIsolated
	}
	var b [16]byte
	_, _ = rand.Read(b[:]) // never fails
	path := filepath.Join(dir, "boot_id")
	_, err := os.Stat(path)
	bound := err == nil
	if err := os.WriteFile(path, fmt.Appendf(nil, "%x-%x-%x-%x-%x\n", b[:4], b[4:6], b[6:8], b[8:10], b[10:]), 0o600); err != nil || bound {
		return err
	}
	return runCommand(ctx, "mount", "--no-mtab", "--bind", path, "/proc/sys/kernel/random/boot_id")
}
