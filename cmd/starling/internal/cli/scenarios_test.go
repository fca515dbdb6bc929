package cli

import (
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/client/clienttest"
	"github.com/starling-kv/starling/kv"
)

// The in-memory cluster of package clienttest must respond exactly like a real node. TestRealCluster checks
// the same golden file.
func TestScenarios(t *testing.T) { testScenarios(t, clienttest.New(t).Client) }

// testScenarios runs all scenarios with the client, and compares the responses with a golden file.
func testScenarios(t *testing.T, c *client.Client) {
	t.Helper()
	var all strings.Builder
	for _, story := range slices.Concat(valueScenarios, collectionScenarios) {
		fmt.Fprintf(&all, "%s\n  %s\n", story.name, strings.Join(runScenario(t, c, story), "\n  "))
	}
	checkGolden(t, "scenarios", all.String())
}

// A scenario is a sequence of requests on one key.
type scenario struct {
	name  string
	steps []step
}

// A step sends one request, and returns a printable form of the response.
type step = func(*scenarioRun) (any, error)

// scenarioRun is the state that the steps of a running scenario share.
type scenarioRun struct {
	t           *testing.T
	client      *client.Client
	key         kv.Key
	lastContext string // the causal context token of the latest response
	lastETag    string // the ETag of the latest response
	id          kv.WriteID
}

func (k *scenarioRun) put(data string, w client.Write) (any, error) {
	v := client.Value{Data: []byte(data), ContentType: "text/plain", Meta: map[string]string{"Author": "ann"}}
	return k.recordWrite(k.client.Put(k.t.Context(), k.key, v, w))
}

func (k *scenarioRun) remove(w client.Write) (any, error) {
	return k.recordWrite(k.client.Delete(k.t.Context(), k.key, w))
}

func (k *scenarioRun) recordWrite(w client.Written, err error) (any, error) {
	if err == nil {
		k.lastContext, k.lastETag = w.Context, w.ETag
	}
	return fmt.Sprintf("siblings %d, tag %v, context %v", w.Siblings, w.ETag != "", w.Context != ""), err
}

func get(k *scenarioRun) (any, error) {
	o, err := k.client.Get(k.t.Context(), k.key, client.Read{})
	if k.lastContext = client.ContextOf(err); err == nil {
		k.lastContext, k.lastETag = o.Context, o.ETag
	}
	siblings := make([]string, len(o.Siblings))
	for i, s := range o.Siblings {
		siblings[i] = fmt.Sprintf("%s %s %s %v %s, modified %v, expires %v", s.Data, s.ContentType, slices.Sorted(maps.Keys(s.Meta)),
			s.Meta["author"], s.Checksum, time.Since(s.Modified) < time.Minute, !s.Expires.IsZero())
	}
	slices.Sort(siblings) // siblings have no order
	return siblings, err
}

func head(k *scenarioRun) (any, error) {
	s, err := k.client.Head(k.t.Context(), k.key, client.Read{})
	return fmt.Sprintf("siblings %d, length %d, type %s, sum %s, tag as before %v, context as before %v",
		s.Siblings, s.Length, s.ContentType, s.Checksum, s.ETag == k.lastETag, s.Context == k.lastContext), err
}

// list returns a step that writes a second key and then lists the keys that begin with the scenario's key.
// The second key is the scenario's key plus bytes that need escaping.
func list(l client.List) step {
	return func(k *scenarioRun) (any, error) {
		other := k.key
		other.Name += " +%\xff"
		if _, err := k.client.Put(k.t.Context(), other, client.Value{}, client.Write{}); err != nil {
			return nil, err
		}
		names := []string{}
		l.Prefix = k.key.Name
		for key, err := range k.client.List(k.t.Context(), k.key.Bucket, l) {
			if err != nil {
				return names, err
			}
			names = append(names, key.Name)
		}
		return fmt.Sprintf("%q", names), nil
	}
}

func put(data string, w client.Write) step {
	return func(k *scenarioRun) (any, error) { return k.put(data, w) }
}

// putWithContext returns a step that writes data with the causal context token of the latest response.
func putWithContext(data string) step {
	return func(k *scenarioRun) (any, error) { return k.put(data, client.Write{Context: k.lastContext}) }
}

func putWithID(id func(*scenarioRun) kv.WriteID, data string) step {
	return func(k *scenarioRun) (any, error) { return k.put(data, client.Write{Blind: true, WriteID: id(k)}) }
}

func sameID(k *scenarioRun) kv.WriteID { return k.id }

func oldID(*scenarioRun) kv.WriteID {
	return kv.NewWriteID(time.Now().Add(-time.Hour), func() uint64 { return 1 })
}

var blind = client.Write{Blind: true}

var valueScenarios = []scenario{
	{"a value", []step{get, head, put("milk", client.Write{}), get, head, put("eggs", client.Write{}), get}},
	{"siblings", []step{
		put("milk", blind), put("eggs", blind), put("eggs", blind), get, head, putWithContext("all"), get, head,
	}},
	{"a writer that never reads", []step{put("milk", blind), put("eggs", blind), putWithContext("flour"), putWithContext("tea"), get}},
	{"a writer that reuses its context", []step{put("milk", blind), putWithContext("eggs"), putWithContext("tea"), get}},
	{"deletes", []step{
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{}) },
		func(k *scenarioRun) (any, error) { return k.remove(blind) },
		put("milk", client.Write{}),
		func(k *scenarioRun) (any, error) { return k.remove(blind) },
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{}) },
		get, head, put("eggs", client.Write{}), get,
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{Overwrite: true}) },
		get,
	}},
	{"a write concurrent with another", []step{
		put("milk", client.Write{}), get, put("eggs", blind),
		func(k *scenarioRun) (any, error) {
			get, err := k.client.Get(k.t.Context(), k.key, client.Read{})
			return len(get.Siblings), err
		},
		put("tea", client.Write{}), get, put("late", blind), get,
	}},
	{"a foreign context", []step{
		put("milk", client.Write{Context: "nonsense"}),
		func(k *scenarioRun) (any, error) {
			other := k.key
			other.Name += "'"
			w, err := k.client.Put(k.t.Context(), other, client.Value{}, blind)
			if err != nil {
				return nil, err
			}
			return k.put("milk", client.Write{Context: w.Context})
		},
	}},
	{"write ids", []step{
		putWithID(sameID, "milk"), putWithID(sameID, "milk"), get, putWithID(sameID, "eggs"), get, putWithID(oldID, "tea"),
		put("all", client.Write{}), putWithID(sameID, "milk"), get,
	}},
	{"conditions", []step{
		put("x", client.Write{Blind: true, IfMatch: "*"}),
		put("milk", client.Write{Blind: true, IfNoneMatch: "*"}),
		put("eggs", client.Write{Blind: true, IfNoneMatch: "*"}),
		get,
		func(k *scenarioRun) (any, error) { return k.put("tea", client.Write{IfMatch: k.lastETag}) },
		func(k *scenarioRun) (any, error) {
			return k.put("tea", client.Write{Context: k.lastContext, IfMatch: k.lastETag})
		},
		func(k *scenarioRun) (any, error) {
			return k.put("x", client.Write{Context: k.lastContext, IfMatch: `"0123456789abcdef"`})
		},
		get,
		func(k *scenarioRun) (any, error) {
			return k.put("x", client.Write{Blind: true, IfNoneMatch: k.lastETag})
		},
		func(k *scenarioRun) (any, error) {
			return k.remove(client.Write{Context: k.lastContext, IfMatch: k.lastETag})
		},
		put("again", client.Write{Blind: true, IfNoneMatch: "*"}),
		get,
	}},
	{"overwriting", []step{put("milk", blind), put("eggs", blind), put("tea", client.Write{Overwrite: true}), get}},
	{"times to live", []step{
		put("milk", client.Write{TTL: time.Hour}), get, put("x", client.Write{TTL: time.Millisecond}),
	}},
	{"the value size limit", []step{put(strings.Repeat("x", 4<<20+1), blind), put(strings.Repeat("x", 4<<20), blind), head}},
	{"lists", []step{
		list(client.List{}), put("milk", client.Write{}), list(client.List{}), list(client.List{Siblings: true}), put("eggs", blind),
		list(client.List{Siblings: true}), list(client.List{Page: 2000}),
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{}) },
		list(client.List{}),
	}},
	{"an update", []step{
		put("milk", blind), put("eggs", blind),
		func(k *scenarioRun) (any, error) {
			return k.recordWrite(k.client.Update(k.t.Context(), k.key, func(o client.Object) (client.Value, error) {
				return client.Value{Data: fmt.Append(nil, len(o.Siblings))}, nil
			}, client.Write{}))
		},
		get,
	}},
}

// runScenario runs the steps of a scenario, and returns one line for each response.
func runScenario(t *testing.T, c *client.Client, s scenario) []string {
	t.Helper()
	k := &scenarioRun{t: t, client: c, key: kv.Key{Bucket: "stories", Name: s.name}, id: kv.NewWriteID(time.Now(), func() uint64 { return 7 })}
	lines := make([]string, 0, len(s.steps))
	for _, send := range s.steps {
		what, err := send(k)
		line := fmt.Sprint(what)
		if e, ok := errors.AsType[*client.Error](err); ok {
			line = fmt.Sprintf("%s: %s, outcome %q, context %v", e.Op, client.CodeOf(err), e.Outcome, client.ContextOf(err) != "")
		}
		lines = append(lines, line)
	}
	return lines
}

func increment(by int64) step {
	return func(k *scenarioRun) (any, error) {
		return k.client.Counter(k.key).Add(k.t.Context(), by, client.Write{})
	}
}

func changeSet(add, remove string) step {
	return func(k *scenarioRun) (any, error) {
		return k.client.Set(k.key).Change(k.t.Context(), letters(add), letters(remove), client.Write{})
	}
}

// letters returns one set item for each letter of s.
func letters(s string) []string {
	all := make([]string, 0, len(s))
	for _, c := range []byte(s) {
		all = append(all, string(rune(c))+"\xff"[:c&1]) // every second letter gets a suffix that is not valid UTF-8
	}
	return all
}

// collectAll drains an iterator and formats its items.
func collectAll[T any](items iter.Seq2[T, error]) (any, error) {
	var out []T
	for item, err := range items {
		if err != nil {
			return out, err
		}
		out = append(out, item)
	}
	return fmt.Sprintf("%q", fmt.Sprint(out)), nil
}

func listSet(s client.Span) step {
	return func(k *scenarioRun) (any, error) {
		return collectAll(k.client.Set(k.key).Items(k.t.Context(), s, client.Read{}))
	}
}

func changeHash(c client.HashChange) step {
	return func(k *scenarioRun) (any, error) {
		return k.client.Hash(k.key).Change(k.t.Context(), c, client.Write{})
	}
}

func listHash(k *scenarioRun) (any, error) {
	return collectAll(k.client.Hash(k.key).Items(k.t.Context(), client.Span{}, client.Read{}))
}

func changeZSet(c client.ZSetChange) step {
	return func(k *scenarioRun) (any, error) {
		return k.client.ZSet(k.key).Change(k.t.Context(), c, client.Write{})
	}
}

func byScore(s client.Scores) step {
	return func(k *scenarioRun) (any, error) {
		return collectAll(k.client.ZSet(k.key).ByScore(k.t.Context(), s, client.Read{}))
	}
}

// expire returns a step that sets the key's TTL and reports the time left.
func expire(after time.Duration) step {
	return func(k *scenarioRun) (any, error) {
		at, err := k.client.Expire(k.t.Context(), k.key, after, client.Write{})
		return formatTimeLeft(at), err
	}
}

func expires(k *scenarioRun) (any, error) {
	at, err := k.client.Expires(k.t.Context(), k.key, client.Read{})
	return formatTimeLeft(at), err
}

func formatTimeLeft(at time.Time) string {
	if at.IsZero() {
		return "never"
	}
	return time.Until(at).Round(10 * time.Second).String()
}

var collectionScenarios = []scenario{
	{"a counter", []step{
		func(k *scenarioRun) (any, error) { return k.client.Counter(k.key).Get(k.t.Context(), client.Read{}) },
		increment(5), increment(-7),
		func(k *scenarioRun) (any, error) {
			return k.client.Counter(k.key).AddNumber(k.t.Context(), client.Number{Fraction: 0.5}, client.Write{})
		},
		get,
		func(k *scenarioRun) (any, error) {
			return nil, k.client.Counter(k.key).Set(k.t.Context(), client.Number{Whole: 3}, client.Write{})
		},
		get, increment(1), put("text", client.Write{}), get, increment(1),
		func(k *scenarioRun) (any, error) {
			return k.client.Counter(k.key).Delete(k.t.Context(), client.Write{})
		},
		put("8", client.Write{}), increment(1),
		func(k *scenarioRun) (any, error) {
			return k.client.Counter(k.key).Delete(k.t.Context(), client.Write{})
		},
		func(k *scenarioRun) (any, error) {
			return k.client.Counter(k.key).Delete(k.t.Context(), client.Write{})
		},
		get,
	}},
	{"a set", []step{
		listSet(client.Span{}), changeSet("abcde", ""), changeSet("ax", "bcy"), listSet(client.Span{}),
		list(client.List{}), list(client.List{Siblings: true}), listSet(client.Span{Limit: 2}), listSet(client.Span{After: "a\xff", Limit: 10}),
		func(k *scenarioRun) (any, error) { return k.client.Set(k.key).Has(k.t.Context(), "d", client.Read{}) },
		func(k *scenarioRun) (any, error) { return k.client.Set(k.key).Has(k.t.Context(), "z", client.Read{}) },
		func(k *scenarioRun) (any, error) { return k.client.Set(k.key).Count(k.t.Context(), client.Read{}) },
		func(k *scenarioRun) (any, error) { return k.client.ZSet(k.key).Count(k.t.Context(), client.Read{}) },
		changeSet("a", "a"), changeSet("", ""),
		func(k *scenarioRun) (any, error) { return k.client.Set(k.key).Delete(k.t.Context(), client.Write{}) },
		listSet(client.Span{}), list(client.List{}),
	}},
	{"a hash", []step{
		changeHash(client.HashChange{Set: map[string]string{"name": "Ann", "age": "41", "base64:": "\xff"}}), listHash,
		changeHash(client.HashChange{Add: map[string]client.Number{"age": {Whole: 1}, "logins": {Whole: 1}}, Remove: []string{"name", "x"}}),
		listHash,
		changeHash(client.HashChange{Set: map[string]string{"new": "x"}, Add: map[string]client.Number{"base64:": {Whole: 1}}}), listHash,
		func(k *scenarioRun) (any, error) {
			return k.client.Hash(k.key).Get(k.t.Context(), "age", client.Read{})
		},
		func(k *scenarioRun) (any, error) {
			return k.client.Hash(k.key).Get(k.t.Context(), "name", client.Read{})
		},
		func(k *scenarioRun) (any, error) {
			return k.client.Hash(k.key).Fields(k.t.Context(), []string{"age"}, client.Read{})
		},
		func(k *scenarioRun) (any, error) {
			return k.client.Hash(k.key).Fields(k.t.Context(), []string{"age", "name", "logins"}, client.Read{})
		},
		func(k *scenarioRun) (any, error) { return k.client.Hash(k.key).Delete(k.t.Context(), client.Write{}) },
	}},
	{"a sorted set", []step{
		changeZSet(client.ZSetChange{Set: map[string]float64{"ann": 12.5, "cid": 12.5, "eve": 1e6}, Add: map[string]float64{"bob": 3}}),
		changeZSet(client.ZSetChange{Add: map[string]float64{"ann": 1}, Remove: []string{"eve"}}),
		byScore(client.Scores{}), byScore(client.Scores{Highest: true, Limit: 2}), byScore(client.Scores{From: new(3.0), To: new(12.5)}),
		func(k *scenarioRun) (any, error) {
			return collectAll(k.client.ZSet(k.key).Items(k.t.Context(), client.Span{}, client.Read{}))
		},
		func(k *scenarioRun) (any, error) {
			return k.client.ZSet(k.key).Score(k.t.Context(), "ann", client.Read{})
		},
		func(k *scenarioRun) (any, error) {
			return k.client.ZSet(k.key).Score(k.t.Context(), "eve", client.Read{})
		},
		func(k *scenarioRun) (any, error) { return k.client.ZSet(k.key).Delete(k.t.Context(), client.Write{}) },
	}},
	{"request limits", []step{
		func(k *scenarioRun) (any, error) {
			many := make([]string, 1001)
			for i := range many {
				many[i] = strconv.Itoa(i)
			}
			return k.client.Set(k.key).Add(k.t.Context(), many, client.Write{})
		},
		func(k *scenarioRun) (any, error) {
			return k.client.Set(k.key).Add(k.t.Context(), []string{""}, client.Write{})
		},
		func(k *scenarioRun) (any, error) {
			return k.client.Set(k.key).Add(k.t.Context(), []string{strings.Repeat("x", 600<<10), "y"}, client.Write{})
		},
		changeHash(client.HashChange{Set: map[string]string{"f": strings.Repeat("x", 600<<10), "g": "x"}}),
		put("milk", client.Write{N: 17}), put("milk", client.Write{N: 2, W: "3"}), get,
	}},
	{"expiry", []step{
		expires, expire(time.Minute), changeSet("ab", ""), expires, expire(time.Minute), expires, changeSet("", "a"), expires,
		changeSet("", "b"), expires, changeSet("a", ""), expires, expire(time.Hour), expire(0), expires, expire(time.Millisecond),
	}},
	{"a lock", []step{
		put("me", client.Write{Exclusive: true, TTL: time.Minute}), put("you", client.Write{Exclusive: true}), get,
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{Context: k.lastContext}) },
		put("you", client.Write{Exclusive: true}), get,
	}},
	{"a value and collections under one key", []step{
		changeSet("ab", ""), changeHash(client.HashChange{Set: map[string]string{"name": "Ann"}}), put("milk", client.Write{}),
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{Items: true}) },
		get, listSet(client.Span{}), listHash, expires,
	}},
}
