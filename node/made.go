package node

import (
	"encoding/json"
	"fmt"

	"github.com/starling-kv/starling/node/api/schema"
)

// Made implements [api.Backups]. The clock that gave the time may be ahead: later backups would
// seem older.
func (b backups) Made(made schema.BackupMade) error {
	if now := b.world.Now(); made.Time.After(now) {
		made.Time = now.UTC()
	}
	return b.facts().change(factBackup, func(old []byte) ([]byte, error) {
		last, err := readMade(old)
		if err != nil {
			return nil, err
		}
		if last != nil && !made.Time.After(last.Time) {
			return old, nil
		}
		if last != nil {
			made.Before = &last.Time
		}
		return json.Marshal(made)
	})
}

// LastBackup returns the last backup that this node was told of, nil if it was of none.
func (c *Core) LastBackup() (*schema.BackupMade, error) {
	stored, err := c.store.GetMeta(factBackup)
	if err != nil {
		return nil, err
	}
	return readMade(stored)
}

func readMade(stored []byte) (*schema.BackupMade, error) {
	if len(stored) == 0 {
		return nil, nil //nolint:nilnil // none was made
	}
	made := new(schema.BackupMade)
	if err := json.Unmarshal(stored, made); err != nil {
		return nil, fmt.Errorf("what is stored of the last backup cannot be read: %w", err)
	}
	return made, nil
}
