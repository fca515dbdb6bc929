package backupcmd

import (
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize/english"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/backup"
	"github.com/starling-kv/starling/internal/backup/repository"
)

// warnAboutGaps explains why a new backup is incomplete.
func warnAboutGaps(to io.Writer, gaps backup.Gaps) {
	if n := len(gaps[backup.GapUnread]) + len(gaps[backup.GapInconsistent]); n > 0 {
		base.Printf(to, "warning: %s had no consistent snapshot, so the backup may lack keys or hold part of an atomic change: "+
			"run the same command again once all members are reachable\n", english.Plural(n, "partition", ""))
	}
	if n := len(gaps[backup.GapLost]); n > 0 {
		base.Printf(to, "warning: the cluster has lost data in %s: restore an earlier backup, "+
			"run starling cluster acknowledge-loss, and then run the same command again\n", english.Plural(n, "partition", ""))
	}
}

// describeCompleteness returns a phrase such as "incomplete: 3 unread partitions".
func describeCompleteness(m *backup.Manifest) string {
	gaps := m.Gaps()
	switch {
	case m.IsComplete():
		return "complete"
	case len(gaps) == 0:
		return "may be incomplete"
	}
	var counts []string
	for _, gap := range slices.Sorted(maps.Keys(gaps)) {
		counts = append(counts, english.Plural(len(gaps[gap]), string(gap)+" partition", ""))
	}
	return "incomplete: " + strings.Join(counts, ", ")
}

// formatRanges returns ascending numbers in a form such as "0-3, 7".
func formatRanges(numbers []int) string {
	var ranges []string
	for first, last := 0, 0; last < len(numbers); last++ {
		if last+1 < len(numbers) && numbers[last+1] == numbers[last]+1 {
			continue
		}
		text := strconv.Itoa(numbers[first])
		if last > first {
			text += "-" + strconv.Itoa(numbers[last])
		}
		ranges, first = append(ranges, text), last+1
	}
	return strings.Join(ranges, ", ")
}

// checkComplete returns an error if the selection has incomplete partitions. It names them and the last complete backup.
func checkComplete(ctx context.Context, v *repository.Repository, m *backup.Manifest, only repository.Selection) error {
	gaps := only.FindGaps(m)
	if len(gaps) == 0 {
		return nil
	}
	var lists []string
	for _, gap := range slices.Sorted(maps.Keys(gaps)) {
		lists = append(lists, fmt.Sprintf("%s %s %s", gap, english.PluralWord(len(gaps[gap]), "partition", ""), formatRanges(gaps[gap])))
	}
	remedy := "the repository has no complete backup without damage"
	if all, err := v.List(ctx); err != nil {
		remedy = "see starling backup list for a complete one"
	} else if i := repository.FindLastIntact(all, nil); i >= 0 {
		remedy = fmt.Sprintf("the last complete backup is %s: select it with --at %[1]s", all[i].ID)
	}
	return fmt.Errorf("backup %s is incomplete (%s): %s", m.ID, strings.Join(lists, "; "), remedy)
}
