package cli

import (
	"fmt"
	"iter"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/client"
)

// The stories of what stands under a key.

func increment(by int64) func(*scenarioRun) (any, error) {
	return func(k *scenarioRun) (any, error) {
		return k.client.Counter(k.key).Add(k.t.Context(), by, client.Write{})
	}
}

func changeSet(add, remove string) func(*scenarioRun) (any, error) {
	return func(k *scenarioRun) (any, error) {
		return k.client.Set(k.key).Change(k.t.Context(), letters(add), letters(remove), client.Write{})
	}
}

// letters are the items of a set of letters.
func letters(s string) []string {
	all := make([]string, 0, len(s))
	for _, c := range []byte(s) {
		all = append(all, string(rune(c))+"\xff"[:c&1]) // some are no UTF-8
	}
	return all
}

// collectAll is what an iterator returns.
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

func listSet(s client.Span) func(*scenarioRun) (any, error) {
	return func(k *scenarioRun) (any, error) {
		return collectAll(k.client.Set(k.key).Items(k.t.Context(), s, client.Read{}))
	}
}

func changeHash(c client.HashChange) func(*scenarioRun) (any, error) {
	return func(k *scenarioRun) (any, error) {
		return k.client.Hash(k.key).Change(k.t.Context(), c, client.Write{})
	}
}

func listHash(k *scenarioRun) (any, error) {
	return collectAll(k.client.Hash(k.key).Items(k.t.Context(), client.Span{}, client.Read{}))
}

func changeZSet(c client.ZSetChange) func(*scenarioRun) (any, error) {
	return func(k *scenarioRun) (any, error) {
		return k.client.ZSet(k.key).Change(k.t.Context(), c, client.Write{})
	}
}

func byScore(s client.Scores) func(*scenarioRun) (any, error) {
	return func(k *scenarioRun) (any, error) {
		return collectAll(k.client.ZSet(k.key).ByScore(k.t.Context(), s, client.Read{}))
	}
}

// expire says how long the key has, in seconds.
func expire(after time.Duration) func(*scenarioRun) (any, error) {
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
	{"a counter", []func(*scenarioRun) (any, error){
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
	{"a set", []func(*scenarioRun) (any, error){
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
	{"a hash", []func(*scenarioRun) (any, error){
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
	{"a sorted set", []func(*scenarioRun) (any, error){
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
	{"more than a cluster takes", []func(*scenarioRun) (any, error){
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
	{"an end", []func(*scenarioRun) (any, error){
		expires, expire(time.Minute), changeSet("ab", ""), expires, expire(time.Minute), expires, changeSet("", "a"), expires,
		changeSet("", "b"), expires, changeSet("a", ""), expires, expire(time.Hour), expire(0), expires, expire(time.Millisecond),
	}},
	{"a lock", []func(*scenarioRun) (any, error){
		put("me", client.Write{Exclusive: true, TTL: time.Minute}), put("you", client.Write{Exclusive: true}), get,
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{Context: k.lastContext}) },
		put("you", client.Write{Exclusive: true}), get,
	}},
	{"all that stands under a key", []func(*scenarioRun) (any, error){
		changeSet("ab", ""), changeHash(client.HashChange{Set: map[string]string{"name": "Ann"}}), put("milk", client.Write{}),
		func(k *scenarioRun) (any, error) { return k.remove(client.Write{Items: true}) },
		get, listSet(client.Span{}), listHash, expires,
	}},
}
