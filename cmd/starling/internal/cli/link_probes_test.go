package cli

import (
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/klauspost/compress/zstd"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/storage"
	"github.com/starling-kv/starling/vclock"
)

// expectNoLinkToken searches an output for the tokens of the row's links, whether plain, encrypted or hashed.
func (r *featureRow) expectNoLinkToken(action, output string) {
	for _, c := range r.clusters {
		e, _ := c.nodes[0].Buckets().Get(r.variables["B"])
		for _, l := range e.Links() {
			token, err := c.nodes[0].UnsealLinkToken(l)
			r.check(err)
			if containsEncoded(output, token) || containsEncoded(output, l.Contact.SealedToken) || containsEncoded(output, l.Contact.Accepted[0]) {
				r.t.Errorf("%s reveals the token of a link", action)
			}
		}
	}
}

// containsEncoded reports whether a text has the end of a token as it is, in hex, or at any offset in base64.
func containsEncoded(text, token string) bool {
	for offset := range 3 {
		part := []byte(token[len(token)-12-offset:][:12])
		for _, form := range []string{string(part), hex.EncodeToString(part), base64.StdEncoding.EncodeToString(part)} {
			if strings.Contains(text, form) {
				return true
			}
		}
	}
	return false
}

// readFiles returns the contents of all files of a repository.
func (r *featureRow) readFiles(dir string) string {
	decoder, err := zstd.NewReader(nil)
	r.check(err)
	defer decoder.Close()
	var all []byte
	files := os.DirFS(dir)
	r.check(fs.WalkDir(files, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := fs.ReadFile(files, name)
		plain, _ := decoder.DecodeAll(content, nil) // some files are not compressed
		all = slices.Concat(all, content, plain)
		return err
	}))
	return string(all)
}

func (r *featureRow) readAdminRoutes(c *backupCluster, targets []string) string {
	var all strings.Builder
	for _, target := range targets {
		status, text := clustertest.Send(http.MethodGet, c.configs[0].Admin, "/v1"+target, "")
		if all.WriteString(text); status != http.StatusOK {
			r.t.Errorf("%s: %d %s", target, status, text)
		}
	}
	return all.String()
}

func (r *featureRow) countCopies(c *backupCluster) string {
	var copies, cuts int
	r.visitRecords(c, func(_ int, _ kv.Key, record kv.Record) {
		if copies++; record.Notes != nil && record.Notes.Cut != 0 {
			cuts++
		}
	})
	return fmt.Sprintf("%d copies, %d with a cut", copies, cuts)
}

// quarantineValue puts a value of the key k into a node's quarantine, as a rollback of its disk would.
func (r *featureRow) quarantineValue(n *node.Node, value string) {
	key, s := kv.Key{Bucket: r.variables["B"], Name: "k"}, kv.ValueOf([]byte(value))
	s.N, s.Stamp = 3, n.Clock().Now()
	record, _ := kv.Record{}.Put(s, nil, 1, func() vclock.Actor { return 77 }, time.Time{})
	put := func(tx *storage.Tx) error {
		slot := kv.Slot{Target: kv.Quarantine, Partition: uint16(n.PartitionOf(key)), Key: key}
		_, err := tx.Get(slot)
		tx.Put(slot, storage.Change{Record: record})
		return err
	}
	r.check(storage.Wait(r.t.Context(), func(done func(error)) error { return n.Store().SubmitStep(storage.Step{Run: put, Done: done}) }))
}

// delayAcrossJoin prepares an expiry of a whole key for every replica, and delivers it once the link is active. That happens if
// its coordinator crashes before storing it.
func (r *featureRow) delayAcrossJoin(joiner *backupCluster) (output string, ok bool) {
	key := kv.Key{Bucket: r.variables["B"], Name: "k"}
	record, _ := kv.Record{}.Expire(1, kv.Author{N: 3, Stamp: 1, Session: 1, Mint: func() vclock.Actor { return 77 }})
	delayed := make(map[*node.Node][]kv.Parcel)
	for _, n := range slices.Concat(r.clusters["east"].nodes, joiner.nodes) {
		if p := n.PartitionOf(key); n.Views().Current().Owns(n.ID(), p, 3) {
			delayed[n] = []kv.Parcel{{Key: key, Reap: n.Replica().ReapNumber(uint16(p)), Record: kv.AppendRecord(nil, record)}}
		}
	}
	if output, ok = r.perform(joiner, "join"); !ok {
		return output, false
	}
	refused := 0
	for n, parcels := range delayed {
		err := errors.Join(n.Replica().MergeParcels(r.t.Context(), n.Views().Current().Digest(), parcels, nil)...)
		if errors.As(err, new(*message.StaleReapError)) {
			refused++
		}
	}
	return fmt.Sprintf("refused by %d replicas", refused), true
}
