package repository

import (
	"strings"
	"testing"
	"time"
	"unicode"

	"github.com/starling-kv/starling/internal/backup"
)

// A follower's folds must not displace any backup of a scheduled job, whatever its period.
func TestFoldsDisplaceNoBackup(t *testing.T) {
	now := time.Date(2027, 1, 2, 12, 0, 0, 0, time.UTC)
	for _, period := range []int{24, 7 * 24} {
		var scheduled, followed History
		for hours := 1000; hours > 0; hours-- {
			at := now.Add(-time.Duration(hours) * time.Hour)
			b := ListEntry{File: at.String(), Manifest: &backup.Manifest{Time: at, Ended: at}}
			if hours%period == 5 {
				scheduled.Backups = append(scheduled.Backups, b)
			} else {
				b.Chain = &backup.Link{Chain: "FOLLOWER", Number: uint64(1000 - hours)}
			}
			followed.Backups = append(followed.Backups, b)
		}
		for _, r := range []Retention{{Keep: 3}, {Keep: 3, Window: 7 * 24 * time.Hour}} {
			kept, count := followed.selectKept(r, now), 0
			for _, b := range scheduled.Backups {
				if b.Ended.After(now.Add(-r.Window)) {
					continue
				}
				if kept[b.File] {
					count++
				}
			}
			if count != r.Keep {
				t.Errorf("every %d hours, %+v: kept %d scheduled backups before the window", period, r, count)
			}
		}
	}
}

// Each letter is a backup, the oldest first: complete, incomplete or damaged. The kept ones are capitals.
func TestFlawedBackupsDisplaceNoOther(t *testing.T) {
	now := time.Date(2027, 1, 2, 12, 0, 0, 0, time.UTC)
	for _, want := range []string{"ccCCI", "ciCDC", "cCCidID", "iCC", "iiII"} {
		var h History
		for i, kind := range strings.ToLower(want) {
			at := now.Add(time.Duration(i-len(want)) * time.Hour)
			m := &backup.Manifest{Time: at, Ended: at}
			if kind == 'i' {
				m.Parts = []backup.Part{{Gap: backup.GapUnread}}
			}
			h.Backups = append(h.Backups, ListEntry{File: at.String(), Manifest: m, IsDamaged: kind == 'd'})
		}
		kept := h.selectKept(Retention{Keep: 2}, now)
		for i, b := range h.Backups {
			if kept[b.File] != unicode.IsUpper(rune(want[i])) {
				t.Errorf("%s: backup %d is kept: %v", want, i, kept[b.File])
			}
		}
	}
}
