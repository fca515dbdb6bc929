package recovery

import (
	"bytes"
	"fmt"
)

// SameBoot reports whether the node last started in this boot of the operating system,
// which it notes for the next start. Then no power cut came between: all that was
// written is there, synced or not, unless the disk was damaged.
func (l *Ledger) SameBoot() (bool, error) {
	if l.config.OSBoot == "" {
		return false, nil
	}
	boot := append([]byte{encoding}, l.config.OSBoot...)
	last, err := l.config.Facts.Get(factBoot)
	if err != nil || bytes.Equal(last, boot) {
		return err == nil, err
	}
	if err := l.config.Facts.Update(factBoot, func([]byte) ([]byte, error) { return boot, nil }); err != nil {
		return false, fmt.Errorf("note the boot of the operating system: %w", err)
	}
	return false, nil
}
