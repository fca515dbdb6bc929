package node

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/filewatch"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/vclock"
)

const (
	// secretsPoll is how often the file is read, and others are asked what they know.
	secretsPoll = time.Second
	// fileSilence is when operators are told that the file does not answer.
	fileSilence = 10 * time.Second
	// askTime bounds one such question.
	askTime = 2 * time.Second
	// aloneTime is how long a node that reaches nobody speaks to others by one secret.
	aloneTime = 10 * time.Second
)

// secrets are those that a node knows while it runs.
type secrets struct {
	ordered atomic.Pointer[secret.Set] // as they are used: see [secret.Use.Order]

	mu      sync.Mutex // guards what follows; it is held for moments
	listed  secret.Set // the same, in the order of the file
	use     secret.Use
	problem string // why the file is not gone by; empty: it is
}

// secrets are those of the cluster: the first is used, and all are accepted.
func (n *Node) secrets() secret.Set { return *n.known.ordered.Load() }

// recallSecrets finds out which secret the node used before.
func (n *Node) recallSecrets() error {
	stored, err := n.Store().GetMeta(core.MetadataSecrets)
	if err != nil {
		return err
	}
	n.known.mu.Lock()
	defer n.known.mu.Unlock()
	if len(stored) > 0 {
		if err := json.Unmarshal(stored, &n.known.use); err != nil {
			return fmt.Errorf("what is stored of the secrets in use: %w", err)
		}
	}
	ordered := n.known.use.Order(n.known.listed)
	n.known.ordered.Store(&ordered)
	return nil
}

// watchSecrets goes by what the file says, until the node closes.
func (n *Node) watchSecrets() {
	file := filewatch.New(secretFile{listed: n.known.file()}, func(last secretFile) secretFile { return last.read(n.cfg.SecretFile) })
	n.serving.Go(func() { file.Run(n.running, secretsPoll) })
	for reached := time.Now(); n.running.Err() == nil; _ = deadline.Sleep(n.running, secretsPoll) {
		read := file.Last()
		if waited := file.Silent(); waited > fileSilence {
			read.problem = fmt.Sprintf("%s has not been read for %v: %s", n.cfg.SecretFile, waited.Truncate(time.Second), staysInUse)
		}
		if n.known.note(read.problem) {
			n.log.Warn("the file with the secret needs care", zap.String("problem", read.problem))
		}
		if err := n.settleSecrets(read.listed); err != nil {
			n.log.Error("the secrets in use are not those of the file", zap.Error(err))
		}
		if !n.gossip.Alone() {
			reached = time.Now()
		}
		n.tryOtherSecrets(time.Since(reached))
	}
}

// secretFile is what the file lists, or listed when it last made sense.
type secretFile struct {
	listed  secret.Set
	problem string // why the file is not gone by; empty: it is
}

const staysInUse = "the secrets that it listed before stay in use"

// read returns what the file says now. A pipe was read to its end when the node started.
func (f secretFile) read(path string) secretFile {
	if info, err := os.Stat(path); path == "" || err == nil && !info.Mode().IsRegular() {
		return f
	}
	text, err := os.ReadFile(path)
	listed := f.listed
	if err == nil {
		listed, err = secret.Parse(string(text))
	}
	if err != nil {
		return secretFile{f.listed, fmt.Sprintf("%s: %v: %s", path, err, staysInUse)}
	}
	return secretFile{listed: listed}
}

// file returns the secrets in the order of the file.
func (s *secrets) file() secret.Set {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.listed
}

// note keeps a problem of the file, and reports whether there was none before.
func (s *secrets) note(problem string) (first bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	first = s.problem == "" && problem != ""
	s.problem = problem
	return first
}

// settleSecrets has the node accept what is listed, and then use the first of them if all
// others accept that.
func (n *Node) settleSecrets(listed secret.Set) error {
	err := n.goBy(listed, false)
	if err != nil || secret.Fingerprint(listed[0]) == n.known.used() || n.lacks(listed[0]) {
		return err
	}
	return n.goBy(listed, true)
}

// goBy has everything go by secrets, of which all nodes know the first or do not. The others
// are told that this node knows one once it accepts whatever is made with it.
func (n *Node) goBy(listed secret.Set, known bool) error {
	n.known.mu.Lock()
	use := n.known.use
	next := use.Next(listed, known, time.Now())
	ordered := next.Order(listed)
	same := next.Now == use.Now && ordered.Equal(n.secrets())
	if same {
		n.known.listed = listed // perhaps in another order
	}
	n.known.mu.Unlock()
	if same {
		return nil
	}
	if next.Now != use.Now {
		text, err := json.Marshal(next)
		if err == nil {
			err = n.UpdateMetadata(core.MetadataSecrets, func([]byte) ([]byte, error) { return text, nil })
		}
		if err != nil {
			return err
		}
	}
	if err := n.gossip.Use(ordered); err != nil {
		return err
	}
	n.log.Info("secrets of the cluster", zap.String("used", next.Now), zap.Int("known", len(ordered)))
	n.known.mu.Lock()
	defer n.known.mu.Unlock()
	n.known.listed, n.known.use = listed, next
	n.known.ordered.Store(&ordered)
	return nil
}

// used returns the fingerprint of the secret in use.
func (s *secrets) used() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.use.Now
}

// tryOtherSecrets has a node that reaches nobody speak by one secret after the other: those
// that it looks for may have changed theirs while it was away.
func (n *Node) tryOtherSecrets(alone time.Duration) {
	known := n.secrets()
	if turn := int(alone/aloneTime) % len(known); len(known) > 1 && alone >= aloneTime {
		if err := n.gossip.Use(slices.Concat(known[turn:], known[:turn])); err != nil {
			n.log.Error("cannot try another secret", zap.Error(err))
		}
	}
}

// lacks reports whether another node does not say that it knows a secret.
func (n *Node) lacks(one []byte) bool {
	answers := core.CallOthers(n.running, n.Core, askTime, func(ctx context.Context, id kv.NodeID) (told schema.Secrets, err error) {
		err = n.askOperators(ctx, id, http.MethodGet, "/secrets", &told)
		return told, err
	})
	return slices.ContainsFunc(answers, func(a core.Reply[schema.Secrets]) bool {
		return a.Err != nil || !a.Value.Knows(secret.Fingerprint(one))
	})
}

// Secrets implements [api.Inspector].
func (i inspector) Secrets() schema.Secrets {
	i.known.mu.Lock()
	defer i.known.mu.Unlock()
	told := schema.Secrets{Node: i.cfg.Name, Problem: i.known.problem}
	for _, one := range i.known.listed {
		s := schema.Secret{ID: secret.Fingerprint(one)}
		s.Used = s.ID == i.known.use.Now
		if at, ended := i.known.use.Ended[s.ID]; ended {
			until := vclock.TokenExpiry(at)
			s.Until = &until
		}
		told.Secrets = append(told.Secrets, s)
	}
	return told
}

// tokens returns the keyring of the cluster, nil before the node is in one.
func (n *Node) tokens() *vclock.Keyring {
	known := n.known.ordered.Load()
	if k := n.keyring.Load(); k != nil && k.of == known {
		return k.Keyring
	}
	id, ok := n.Views().Cluster()
	if !ok {
		return nil
	}
	k := &keyring{vclock.NewKeyring((*known)[0], id[:], time.Now, (*known)[1:]...), known}
	n.keyring.Store(k)
	return k.Keyring
}

// keyring is that of the secrets that it was made of.
type keyring struct {
	*vclock.Keyring

	of *secret.Set
}
