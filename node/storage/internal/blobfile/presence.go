package blobfile

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/node/storage/engine"
)

// CheckPresence returns an error that wraps [engine.ErrFileLost] if a file is missing or truncated, or if the file that
// receives new blobs was replaced. Calls must not overlap.
func (d *Dir) CheckPresence() error {
	d.mu.Lock()
	count := len(d.files)
	d.mu.Unlock()
	if count == 0 {
		return nil
	}
	_, err := d.findLost(d.rotation.NextRound(d.path, count))
	return err
}

// ResetRotation makes the next [Dir.CheckPresence] check every file. The two must not overlap.
func (d *Dir) ResetRotation() { d.rotation = datadir.Rotation{} }

// findLost returns the expected lengths of those due files that are lost, and an error that describes one of them.
func (d *Dir) findLost(isDue func(uint64) bool) (lost map[uint64]int64, err error) {
	lost = make(map[uint64]int64)
	due := make(map[uint64]int64)
	d.mu.Lock()
	originals := map[uint64]fs.FileInfo{d.activeID: d.activeInfo}
	for id, f := range d.files {
		if isDue(id) || id == d.activeID {
			due[id] = f.length
		}
	}
	d.mu.Unlock()
	for id, length := range due {
		_, statErr := datadir.StatRequired(d.filePath(id), length, originals[id])
		if !errors.Is(statErr, engine.ErrFileLost) {
			err = cmp.Or(err, statErr)
			continue
		}
		// Free forgets a file before it removes it, so this skips the files that were freed meanwhile.
		d.updateState(id, func(f *fileState) { lost[id], err = f.length, statErr })
	}
	return lost, err
}

// lostListPath names the list of lost files. It lies beside the folder, which may be lost too.
func (d *Dir) lostListPath() string { return d.path + ".lost" }

// RecordLost makes [Open] fail until the files that are currently lost are back. Catching up compares only records, so
// a restarted node would otherwise count as a complete replica while it lacks their values.
func (d *Dir) RecordLost() error {
	lost, err := d.findLost(func(uint64) bool { return true })
	if len(lost) == 0 {
		return err
	}
	text, err := json.Marshal(lost)
	if err != nil {
		return err
	}
	return datadir.ReplaceFile(d.lostListPath(), text)
}

// checkLostList returns an error unless all files that RecordLost listed have been restored.
func (d *Dir) checkLostList() error {
	text, err := os.ReadFile(d.lostListPath())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	var lost map[uint64]int64
	err = cmp.Or(err, json.Unmarshal(text, &lost))
	for id, length := range lost {
		_, statErr := datadir.StatRequired(d.filePath(id), length, nil)
		err = cmp.Or(err, statErr)
	}
	if err != nil {
		return fmt.Errorf("%w: %w (to start without some large values, remove %s)", datadir.ErrIncomplete, err, d.lostListPath())
	}
	return os.Remove(d.lostListPath())
}
