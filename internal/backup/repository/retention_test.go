package repository

import (
	"testing"
	"time"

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
