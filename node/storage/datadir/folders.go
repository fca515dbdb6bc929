package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/starling-kv/starling/node/storage/engine"
)

// A bulk copy fills a second engine, which replaces the first while the node runs. An open engine creates its files by path, so its
// folder cannot be renamed. The marker therefore says which of two folders is in use, and [Dir.SettleEngine] restores the usual
// name while no engine is open.
const (
	engineFolder = "engine"
	secondFolder = "engine.2"
)

// findFolders returns the path of the engine that is in use, and the other one.
func (d *Dir) findFolders() (used, spare string) {
	used, spare = filepath.Join(d.path, engineFolder), filepath.Join(d.path, secondFolder)
	if d.currentMarker().Switched {
		return spare, used
	}
	return used, spare
}

// SparePath returns the folder for a replacement of the engine. A restart deletes it, unless [Dir.SwitchEngine] was called.
func (d *Dir) SparePath() string {
	_, spare := d.findFolders()
	return spare
}

// SwitchEngine durably exchanges the roles of the engine's folder and the spare one. After an error that wraps [engine.ErrUndecided],
// a restart may use either.
func (d *Dir) SwitchEngine() error {
	err := d.updateMarker(func(m *marker) error {
		m.Switched = !m.Switched
		return nil
	})
	if err == nil {
		return nil
	}
	if found, readErr := readMarker(d.path); readErr != nil || found.Switched != d.currentMarker().Switched {
		return fmt.Errorf("%w: %w", engine.ErrUndecided, err)
	}
	return err
}

// SettleEngine deletes the spare folder, and gives the engine's folder its usual name. No engine may be open. A crash may
// interrupt it at any point.
func (d *Dir) SettleEngine() error {
	used, spare := d.findFolders()
	_, err := os.Stat(used)
	switch {
	case errors.Is(err, fs.ErrNotExist): // a crash has followed the rename, so the other folder is not spare
	case err != nil:
		return err
	case !d.currentMarker().Switched:
		return os.RemoveAll(spare)
	default:
		if err := os.RemoveAll(spare); err != nil {
			return err
		}
		if err := os.Rename(used, spare); err != nil {
			return err
		}
	}
	if !d.currentMarker().Switched {
		return nil
	}
	if err := Sync(d.path); err != nil {
		return err
	}
	return d.SwitchEngine()
}
