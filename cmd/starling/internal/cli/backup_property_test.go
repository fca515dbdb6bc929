package cli

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
)

// TestRestoreRandomHistories restores and rewinds random keys to the points of a random history. The selected keys must then equal
// those of the point, and all others must be unchanged. Only an incomplete or damaged point may make a command fail, and it must say so.
//
// A seed fixes the commands, but not the timing of the nodes. To repeat seed 7: TRIALS=2 go test -run 'RandomHistories/^7$'.
func TestRestoreRandomHistories(t *testing.T) {
	t.Parallel()
	for seed := range trials.Of(5) {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) {
			t.Parallel()
			h := drawHistory(t, seed)
			checks := []func(pastPoint, keySelection){h.checkRewind, h.checkNewCluster, h.checkRewind, h.checkUndelete, h.checkOtherBucket}
			for n, i := range h.random.Perm(len(h.points)) {
				p, check := h.points[i], checks[n%len(checks)]
				h.runSubtest("count", func() { h.checkKeyCount(p) })
				h.runSubtest("intact", func() { check(p, h.drawSelection()) })
				if n%2 == 0 {
					h.runSubtest("damaged", func() { check(h.damagePoint(p), h.drawSelection()) })
				}
			}
			h.runSubtest("whole", func() { h.checkNewCluster(pickOne(h, h.points), keySelection{}) })
		})
	}
}

// runSubtest lets the history outlive a failed check, and releases the check's nodes and files early.
func (h *history) runSubtest(name string, check func()) {
	parent := h.t
	parent.Run(name, func(t *testing.T) { h.t = t; check() })
	h.t = parent
}

// keySelection selects all keys if it is the zero value.
type keySelection struct {
	bucket, prefix, name string
	flags                []string
}

func (s keySelection) has(key kv.Key) bool {
	return s.bucket == "" || key.Bucket == s.bucket && strings.HasPrefix(key.Name, s.prefix) && (s.name == "" || key.Name == s.name)
}

// replaceKeys returns the present data with the selected keys of the past.
func (s keySelection) replaceKeys(present, past visibleData) visibleData {
	want := make(visibleData)
	for key, lines := range present {
		if !s.has(key) {
			want[key] = lines
		}
	}
	for key, lines := range past {
		if s.has(key) {
			want[key] = lines
		}
	}
	return want
}

func (h *history) drawSelection() keySelection {
	b := h.random.IntN(len(historyBuckets))
	s := keySelection{bucket: historyBuckets[b], flags: []string{"--bucket=" + historyBuckets[b]}}
	if b >= httpBuckets {
		s.flags[0] = fmt.Sprint("--database=", h.redis[b-httpBuckets].Options().DB)
	}
	switch h.random.IntN(5) {
	case 0:
		s.prefix = pickOne(h, keyPrefixes) + pickOne(h, []string{"", "s"})
		s.flags = append(s.flags, "--prefix="+s.prefix)
	case 1:
		s.name = pickOne(h, keyPrefixes) + pickOne(h, keyNames)
		s.flags = append(s.flags, "--key="+s.name)
	}
	return s
}

func (h *history) deleteKeys(s keySelection) {
	for key := range s.replaceKeys(nil, h.readData(h.backupCluster)) {
		if b := slices.Index(historyBuckets, key.Bucket); b >= httpBuckets {
			h.check(h.redis[b-httpBuckets].Del(h.t.Context(), key.Name).Err())
		} else {
			h.run("delete", key.Bucket+"/"+key.Name, "--items")
		}
	}
}

// damagePoint returns the point in a copy of its repository, in which a third of one kind of files is removed, truncated or altered.
func (h *history) damagePoint(p pastPoint) pastPoint {
	p.repository, p.isDamaged = h.copyRepository(p.repository), true
	kind, damage, first := pickOne(h, []string{"packs", "packs", "index", "segments", "backups"}), h.random.IntN(3), h.random.IntN(3)
	files, err := filepath.Glob(filepath.Join(p.repository, kind, "*"))
	h.check(err)
	for i := first; i < len(files); i += 3 {
		chain, _, _ := strings.Cut(filepath.Base(files[i]), "-")
		if kind == "segments" && damage == 0 && (i+1 == len(files) || !strings.Contains(files[i+1], chain)) {
			continue // a chain without its last segment looks as if its follower had stopped earlier
		}
		data, err := os.ReadFile(files[i])
		h.check(err)
		h.check(os.Remove(files[i]))
		if data[len(data)/2] ^= 1; damage > 0 {
			h.check(os.WriteFile(files[i], data[:len(data)/damage], 0o600))
		}
	}
	h.t.Logf("damage %d in %s", damage, kind)
	return p
}

func (h *history) checkKeyCount(p pastPoint) {
	var got createdBackup
	r := starling(h.t, "", "backup", "verify", p.repository, "--at="+p.at, "-o", "json")
	if err := json.Unmarshal([]byte(r.out), &got); err != nil || (r.code != 0) != p.isIncomplete || got.Complete == p.isIncomplete ||
		got.Complete && (got.Keys < p.minKeys || got.Keys > p.maxKeys) {
		h.t.Fatalf("verify --at %s: %+v, want %d to %d keys; incomplete: %t", p.at, r, p.minKeys, p.maxKeys, p.isIncomplete)
	}
}

var damageReport = regexp.MustCompile(`damaged|missing|no such file|no backup`)

// restorePoint runs backup restore, and checks the reason of a failure. isWhole is true if the keys must equal those of the point.
func (h *history) restorePoint(c *backupCluster, p pastPoint, s keySelection, flags ...string) (output string, isWhole bool) {
	h.t.Helper()
	flags = slices.Concat([]string{"--at=" + p.at}, s.flags, flags)
	r := c.try(append([]string{"backup", "restore", p.repository}, flags...)...)
	h.t.Logf("restore %s: exit %d\n%.400s%.400s", strings.Join(flags, " "), r.code, r.out, r.err)
	switch {
	case !p.isIncomplete && (r.code == 0 || r.code == base.ExitNotFound && strings.Contains(r.err, "matching keys")):
		return r.out, true
	case r.code != 0 && p.isIncomplete && strings.Contains(r.err, "incomplete"):
	case r.code != 0 && p.isDamaged && damageReport.MatchString(r.out+r.err):
	default:
		h.t.Fatalf("the result does not fit the point (incomplete: %t, damaged: %t)", p.isIncomplete, p.isDamaged)
	}
	return r.out, false
}

// expectData checks that each key is as in one of the allowed states.
func (h *history) expectData(got visibleData, allowed ...visibleData) {
	h.t.Helper()
	keys := maps.Clone(got)
	maps.Copy(keys, allowed[0])
	for key := range keys {
		if !slices.ContainsFunc(allowed, func(want visibleData) bool { return got[key] == want[key] }) {
			h.t.Errorf("%v is\n%swant\n%s", key, got[key], allowed[0][key])
		}
	}
}

var printedUndo = regexp.MustCompile(`to undo this rewind: starling (.*)`)

func (h *history) checkRewind(p pastPoint, s keySelection) {
	flags, before := []string{"--rewind"}, h.readData(h.backupCluster)
	if slices.Index(historyBuckets, s.bucket) < httpBuckets {
		flags = append(flags, "--writers-stopped")
	}
	if h.random.IntN(3) == 0 {
		flags = append(flags, "--force")
	}
	output, isWhole := h.restorePoint(h.backupCluster, p, s, flags...)
	if got, want := h.readData(h.backupCluster), s.replaceKeys(before, p.data); isWhole {
		h.expectData(got, want)
	} else {
		h.expectData(got, want, before)
	}
	if undo := printedUndo.FindStringSubmatch(output); undo != nil {
		r := starling(h.t, "", strings.Fields(strings.ReplaceAll(undo[1], "'", ""))...)
		if r.code != 0 && isWhole {
			h.t.Fatalf("undo: %+v", r)
		}
	}
	h.expectData(h.readData(h.backupCluster), before)
}

// checkRestore restores keys that the cluster c lacks.
func (h *history) checkRestore(c *backupCluster, p pastPoint, s keySelection, flags ...string) {
	before := h.readData(c)
	_, isWhole := h.restorePoint(c, p, s, flags...)
	if got := h.readData(c); isWhole {
		h.expectData(got, s.replaceKeys(before, p.data))
	} else {
		h.expectData(got, s.replaceKeys(before, got))
	}
}

func (h *history) checkNewCluster(p pastPoint, s keySelection) {
	h.checkRestore(startBackupNodes(h.t, 1, node.RepairOptions{}), p, s)
}

func (h *history) checkUndelete(p pastPoint, s keySelection) {
	h.deleteKeys(s)
	h.checkRestore(h.backupCluster, p, s, "--deleted", "--non-atomic")
}

func (h *history) checkOtherBucket(p pastPoint, s keySelection) {
	target, got := fmt.Sprint("copy", h.random.Uint32()), make(visibleData)
	if _, isWhole := h.restorePoint(h.backupCluster, p, s, "--into="+target, "--non-atomic"); isWhole {
		h.parseExport(got, s.bucket, h.try("export", target))
		h.expectData(got, s.replaceKeys(nil, p.data))
	}
}
