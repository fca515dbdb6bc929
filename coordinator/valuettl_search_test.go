package coordinator

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/release"
	"github.com/starling-kv/starling/kv"
)

// The steps of a history in [TestEveryHistoryOfTTLs]. Each goes to the next node, and has reached all replicas before the next one.
//
//	T  an overwrite with a short TTL    M  a new member of the set          E  an expiry of the key
//	L  an overwrite with a long TTL     C  a new member, with an expiry     N  no expiry for the key
//	B  a sibling with a short TTL       I  an increment                     D  a delete of the value
//	O  an overwrite without a TTL       A  an assignment of the counter     W  a wait, in which short TTLs run out
//	S  a mutation that sets a value with a short TTL
const ttlSteps = "TLBOSMCIAENDW"

const (
	shortTTL, defaultTTL, keyTTL, longTTL = time.Second, time.Minute, 10 * time.Minute, time.Hour
	forever                               = 3 * time.Hour
)

// horizons are the times after a step at which the search looks at the key. One lies between any two of the TTLs.
var horizons = []time.Duration{0, 2 * shortTTL, 2 * defaultTTL, 2 * keyTTL, 2 * longTTL}

// outlook says what clients will see of a key if nobody writes it again.
type outlook struct {
	lives  map[string]time.Duration // for each visible member and value, the first horizon that hides it
	number string                   // what a counter's client gets once the short TTLs have run out
}

// ttlHistory runs one history.
type ttlHistory struct {
	*world

	change   bucket.Change
	key      kv.Key
	steps    string
	oldSteps int // how many of the steps run beside a node of release 0.8
	failures map[string]string
}

func (w *world) setOldestRelease(oldest release.Number) {
	synctest.Wait() // background work reads the setting
	for _, n := range w.nodes {
		n.pool.OldestRelease = func() release.Number { return oldest }
	}
}

func (h *ttlHistory) require(ok bool, check string) {
	if _, known := h.failures[check]; !ok && !known {
		h.failures[check] = fmt.Sprintf("%s, upgrade, %s", h.steps[:h.oldSteps], h.steps[h.oldSteps:])
	}
}

func (h *ttlHistory) runStep(i int) {
	n, ctx, value := h.nodes[i%len(h.nodes)], h.t.Context(), []byte(strconv.Itoa(100*(i+1)))
	m, p := Mutation{Key: h.key}, Put{Key: h.key, Value: value, Overwrite: true}
	var err error
	switch h.steps[i] {
	case 'T', 'B':
		p.TTL, p.Overwrite = shortTTL, h.steps[i] == 'T'
	case 'L':
		p.TTL = longTTL
	case 'D':
		p.Value, p.Tombstone = nil, true
	case 'S':
		m.Ops = []Op{{Verb: VerbSet, Value: value, Ends: h.now().Add(shortTTL).UnixMilli()}}
	case 'C':
		m.TTL = keyTTL
		fallthrough
	case 'M':
		m.Ops = []Op{set(item(fmt.Sprint("member", i)), "")}
	case 'I':
		m.Ops = []Op{add(Item{}, 1)}
	case 'A':
		m.Ops = []Op{set(Item{}, string(value))}
	case 'E':
		_, err = n.Expire(ctx, m, keyTTL)
	case 'N':
		_, err = n.Expire(ctx, m, 0)
	case 'W':
		h.sleep(2 * shortTTL)
	}
	if m.Ops != nil {
		_, err = n.Mutate(ctx, m)
	} else if strings.ContainsRune("TLBOD", rune(h.steps[i])) {
		_, err = n.Put(ctx, p)
	}
	h.require(err == nil || strings.Contains(err.Error(), "does not exist"), fmt.Sprint("a request fails: ", err))
	h.sleep(10 * time.Millisecond)
}

func (h *ttlHistory) look() outlook {
	o, n := outlook{lives: make(map[string]time.Duration)}, h.nodes[0]
	for i, after := range horizons {
		view, until := n.record(h.key).View(h.change.Policy.IsLWW(), h.now().Add(after)), forever
		if i+1 < len(horizons) {
			until = horizons[i+1]
		}
		var visible []string
		for _, v := range view.Values() {
			visible = append(visible, string(v.Value.Inline))
		}
		for step := range h.steps {
			if name := fmt.Sprint("member", step); n.record(h.key.Of(kv.ItemSet, name)).Shows(view.Cutoff) {
				visible = append(visible, name)
			}
		}
		for _, name := range visible {
			h.require(i == 0 || o.lives[name] == after || h.oldSteps > 0, "data appears without a write")
			o.lives[name] = until
		}
		if latest, total, _ := view.Single(); i == 1 {
			o.number = string(latest.Value.Inline)
			if total != nil {
				o.number = string(total)
			}
		}
	}
	return o
}

// checkStep compares the outlooks before and after a step that follows the upgrade.
func (h *ttlHistory) checkStep(i int, before, after outlook) {
	step, hasDefault := h.steps[i], h.change.TTL != 0
	is := func(steps string) bool { return strings.IndexByte(steps, step) >= 0 }
	setsTTL := is("TLBS") || (hasDefault && is("OA"))
	hasOldTTL := strings.ContainsAny(h.steps[:h.oldSteps], "TLBS") || (hasDefault && h.oldSteps > 0)
	hasOldSibling := strings.Contains(h.steps[:h.oldSteps], "B")
	for name, was := range before.lives {
		now := after.lives[name]
		switch isMember := strings.HasPrefix(name, "member"); {
		case isMember && (setsTTL || is("DI")):
			h.require(now >= was || (is("I") && hasDefault && was == forever), "a value's TTL shortens the life of a member")
			h.require(now < forever || was == forever || (hasOldTTL && strings.Contains(h.steps[:i], "B")), "a member loses its expiry")
		case !isMember && is("M"):
			h.require(now == was || (hasDefault && was == forever), "a new member changes the life of a value")
		case !isMember && is("B") && !h.change.Policy.IsLWW():
			// In release 0.8, an older expiry of the key overrides the TTL of a sibling. A new sibling restores that TTL.
			h.require(now >= was || (hasOldSibling && now == 2*shortTTL), "a value's TTL shortens the life of another value or a counter")
		case is("N"):
			h.require(now == forever || hasOldSibling, "data expires although the key does not") // that sibling can end the key first
		}
	}
	for name, now := range after.lives {
		if _, was := before.lives[name]; was {
			continue
		}
		switch isMember := strings.HasPrefix(name, "member"); {
		case isMember && name != fmt.Sprint("member", i):
			// Release 0.8 shows the items again if a sibling has outlived the value that has ended them.
			h.require(hasOldSibling, "an expired member returns")
		case isMember && !hasOldTTL && is("M"):
			h.require(now > 2*shortTTL, "a new member expires with a value")
			h.require(now < forever || !hasDefault || strings.Contains(h.steps[:i], "N"), "a member escapes the default TTL")
		case !isMember && is("I"):
			h.require(len(before.lives) > 0 || name == "1", "an increment builds on an expired value")
		case !isMember:
			h.require(name == strconv.Itoa(100*(i+1)), "an expired or replaced value returns")
			h.require(!is("TBS") || now == 2*shortTTL, "a value outlives its TTL")
			h.require(!is("L") || now == 2*longTTL, "a value expires before its TTL")
		}
	}
	if is("B") && !h.change.Policy.IsLWW() && !hasOldTTL {
		h.require(after.number == before.number, "an expired sibling hides a counter")
	}
}

// checkOldStep checks a step that has run beside release 0.8, in which the TTL of a key's only value ends the whole key.
func (h *ttlHistory) checkOldStep() {
	own := h.nodes[0].record(h.key)
	h.require(len(own.Live) != 1 || own.End() == own.Live[0].Value.Expires, "release 0.8 reads the record differently")
}

func (h *ttlHistory) run() {
	before := outlook{}
	for i := range h.steps {
		if h.setOldestRelease(release.Current); i < h.oldSteps {
			h.setOldestRelease(release.V08)
		}
		h.runStep(i)
		after := h.look()
		if i < h.oldSteps {
			h.checkOldStep()
		}
		if i == len(h.steps)-1 { // shorter histories have checked the other steps
			h.checkStep(i, before, after)
		}
		before = after
	}
}

// listHistories returns all sequences of up to the given number of steps, with the shortest first.
func listHistories(length int) []string {
	all := []string{""}
	for i := 0; len(all[i]) < length; i++ {
		for _, step := range ttlSteps {
			all = append(all, all[i]+string(step))
		}
	}
	return slices.DeleteFunc(all[1:], func(steps string) bool { return steps[0] == 'W' || steps[len(steps)-1] == 'W' })
}

// TestEveryHistoryOfTTLs runs every short sequence of writes to one key, with the upgrade from release 0.8 at any point. It
// checks that a value's TTL ends that value and nothing else, and prints the shortest history that fails each check.
func TestEveryHistoryOfTTLs(t *testing.T) {
	length := 2
	if trials.All() {
		length = 3
	}
	histories := append(listHistories(length), "CTT", "CLT", "CTO", "CLD", "MLD", "AIB", "TIWI", "TIWB", "LOWI", "OBWI")
	for _, steps := range listHistories(length - 1) { // a TTL has run out in these
		histories = append(histories, "M"+steps[:1]+"W"+steps[1:]+"M", "M"+steps+"WT", steps+"WI", steps+"WN")
	}
	for _, policy := range []bucket.Policy{bucket.Siblings, bucket.LWW} {
		for _, ttl := range []time.Duration{0, defaultTTL} {
			for _, hasHomes := range []bool{false, true} {
				change := bucket.Change{Policy: policy, Home: hasHomes, Properties: bucket.Properties{TTL: ttl}}
				t.Run(fmt.Sprintf("%v, default TTL %v, homes %v", policy, ttl, hasHomes), func(t *testing.T) {
					searchTTLs(t, change, histories)
				})
			}
		}
	}
}

func searchTTLs(t *testing.T, change bucket.Change, histories []string) {
	t.Helper()
	failures := make(map[string]string)
	for some := range slices.Chunk(histories, 20) { // the fake store gets slow with many keys
		runWorld(t, 3, func(w *world) {
			w.createBucket(change)
			for _, steps := range some {
				for oldSteps := range steps {
					at := kv.Key{Bucket: key.Bucket, Name: fmt.Sprint(steps, oldSteps, w.randUint64())}
					(&ttlHistory{world: w, change: change, key: at, steps: steps, oldSteps: oldSteps, failures: failures}).run()
				}
			}
		})
	}
	for check, history := range failures {
		t.Errorf("%s: %s", check, history)
	}
}
