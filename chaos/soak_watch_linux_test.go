//go:build e2e

package chaos

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/base/deadline"
)

// ledgerWatcher follows the keys of a ledger, and resumes at another node twice per round.
type ledgerWatcher struct {
	ledger              *ledger
	site                *soakSite
	name, token, cursor string
	clients             []*client.Client
	events              *progressCounter
	versions            map[int]int // by key number; guarded by the ledger's lock
}

//nolint:contextcheck // the helpers use the test's context
func (l *ledger) startWatchers(ctx context.Context, site *soakSite) {
	token := site.createToken("read --bucket " + l.bucket)
	for name, follow := range map[string]func(*ledgerWatcher, context.Context, int){
		"the long poll": (*ledgerWatcher).followPolls, "the event stream": (*ledgerWatcher).followStream,
	} {
		w := &ledgerWatcher{
			ledger: l, site: site, name: name + " in " + site.name, token: token, clients: site.connectHTTP(token),
			events: l.soak.newProgress("events"), versions: make(map[int]int),
		}
		l.watchers = append(l.watchers, w)
		l.soak.watchers.Go(func() {
			for node := rand.IntN(len(site.nodes)); deadline.Sleep(ctx, pollInterval) == nil; node++ {
				visit, cancel := context.WithTimeout(ctx, *soakRound/2)
				follow(w, visit, node%len(site.nodes))
				cancel()
			}
		})
	}
}

func (w *ledgerWatcher) followPolls(ctx context.Context, node int) {
	for e, err := range w.clients[node].Watch(ctx, w.ledger.bucket, client.Watch{Prefix: w.ledger.prefix, Cursor: w.cursor}) {
		if err != nil {
			return
		}
		w.recordEvent(e.Key.Name, listValues(e.Object), e.Reset)
		w.cursor = e.Cursor
	}
}

func (w *ledgerWatcher) followStream(ctx context.Context, node int) {
	target := fmt.Sprintf("%s/v1/watch/%s?prefix=%s&since=%s", w.site.nodes[node].Listen, w.ledger.bucket, w.ledger.prefix, w.cursor)
	body, err := w.site.openURL(ctx, target, w.token)
	if err != nil {
		return
	}
	defer body.Close()
	id, data := w.cursor, ""
	for lines := bufio.NewScanner(body); lines.Scan(); {
		switch field, value, _ := strings.Cut(lines.Text(), ": "); {
		case field == "id":
			id = value
		case field == "data":
			data = value
		case lines.Text() == "": // completes an event
			if data != "" {
				w.recordJSON(data)
			}
			w.cursor, data = id, ""
		}
	}
}

func (w *ledgerWatcher) recordJSON(data string) {
	var e struct {
		Key    string `json:"key"`
		Reset  bool   `json:"reset"`
		Values []struct {
			Data struct {
				Bytes []byte `json:"base64"`
			} `json:"data"`
		} `json:"values"`
	}
	if err := json.Unmarshal([]byte(data), &e); err != nil {
		w.site.soak.addViolationf("%s receives %.200s: %v", w.name, data, err)
		return
	}
	values := make([]string, len(e.Values))
	for i, v := range e.Values {
		values[i] = string(v.Data.Bytes)
	}
	w.recordEvent(e.Key, values, e.Reset)
}

func (w *ledgerWatcher) recordEvent(key string, values []string, isReset bool) {
	l := w.ledger
	l.mu.Lock()
	defer l.mu.Unlock()
	if isReset {
		l.resets.Add(1)
		clear(w.versions)
		return
	}
	version := cmp.Or(l.soak.parseVersion(key, ledgerSize, values), deleted)
	number, err := strconv.Atoi(strings.TrimPrefix(key, l.prefix))
	switch {
	case err != nil || number >= len(l.keys):
		l.soak.addViolationf("%s reports the unknown key %q", w.name, key)
		return
	case version == deleted && !l.keys[number].isDeleteSent:
		l.soak.addViolationf("%s reports a delete of %v that was never sent", w.name, l.nameKey(number))
	case version < w.versions[number] && !l.keys[number].isInDoubt:
		l.soak.addViolationf("%s goes back to version %d of %v (deleted: %t)", w.name, version, l.nameKey(number), w.versions[number] == deleted)
	}
	w.versions[number] = version
	w.events.Add(1)
}
