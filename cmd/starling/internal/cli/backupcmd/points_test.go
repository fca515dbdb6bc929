package backupcmd

import (
	"testing"
	"time"
)

func TestWindowNeedsUnit(t *testing.T) {
	for text, want := range map[string]time.Duration{
		"7d": 168 * time.Hour, "36h": 36 * time.Hour, "7": 0, "": 0, "-1h": 0, "1d12": 0,
		"6m": 0, "1.5m": 0, "6m0s": 6 * time.Minute, "1h30m": 90 * time.Minute,
	} {
		if got, err := (retentionFlags{Window: &text}).parseRetention(); (err == nil) != (want > 0) || (err == nil && got.Window != want) {
			t.Errorf("--window %q: got %v and %v, want %v", text, got.Window, err, want)
		}
	}
}
