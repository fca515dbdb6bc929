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
	// secretsPollInterval is how often the file is read, and others are asked what they know.
	secretsPollInterval = time.Second
	// fileReadTimeout is when operators are told that the file does not answer.
	fileReadTimeout = 10 * time.Second
	// secretsQueryTimeout bounds one such question.
	secretsQueryTimeout = 2 * time.Second
	// secretTryInterval is how long a node that reaches nobody speaks to others by one secret.
	secretTryInterval = 10 * time.Second
)

// secretState are those that a node knows while it runs.
type secretState struct {
	ordered atomic.Pointer[secret.Set] // as they are used: see [secret.Use.Order]

	mu      sync.Mutex // guards what follows; it is held for moments
	listed  secret.Set // the same, in the order of the file
	use     secret.Use
	problem string // why the file is not gone by; empty: it is
}

// currentSecrets are those of the cluster: the first is used, and all are accepted.
func (n *Node) currentSecrets() secret.Set { return *n.secrets.ordered.Load() }

// loadSecretUse finds out which secret the node used before.
func (n *Node) loadSecretUse() error {
	stored, err := n.Store().GetMeta(core.MetadataSecrets)
	if err != nil {
		return err
	}
	n.secrets.mu.Lock()
	defer n.secrets.mu.Unlock()
	if len(stored) > 0 {
		if err := json.Unmarshal(stored, &n.secrets.use); err != nil {
			return fmt.Errorf("what is stored of the secrets in use: %w", err)
		}
	}
	ordered := n.secrets.use.Order(n.secrets.listed)
	n.secrets.ordered.Store(&ordered)
	return nil
}

// watchSecrets goes by what the file says, until the node closes.
func (n *Node) watchSecrets() {
	file := filewatch.New(secretFile{listed: n.secrets.inFileOrder()}, func(last secretFile) secretFile { return last.reload(n.cfg.SecretFile) })
	n.serving.Go(func() { file.Run(n.running, secretsPollInterval) })
	for reached := time.Now(); n.running.Err() == nil; _ = deadline.Sleep(n.running, secretsPollInterval) {
		read := file.Last()
		if waited := file.Silent(); waited > fileReadTimeout {
			read.problem = fmt.Sprintf("%s has not been read for %v: %s", n.cfg.SecretFile, waited.Truncate(time.Second), staysInUse)
		}
		if n.secrets.setProblem(read.problem) {
			n.log.Warn("the file with the secret needs care", zap.String("problem", read.problem))
		}
		if err := n.rotateSecrets(read.listed); err != nil {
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

// reload returns what the file says now. A pipe was read to its end when the node started.
func (f secretFile) reload(path string) secretFile {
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

// inFileOrder returns the secrets in the order of the file.
func (s *secretState) inFileOrder() secret.Set {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.listed
}

// setProblem keeps a problem of the file, and reports whether there was none before.
func (s *secretState) setProblem(problem string) (first bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	first = s.problem == "" && problem != ""
	s.problem = problem
	return first
}

// rotateSecrets has the node accept what is listed, and then use the first of them if all
// others accept that.
func (n *Node) rotateSecrets(listed secret.Set) error {
	err := n.applySecrets(listed, false)
	if err != nil || secret.Fingerprint(listed[0]) == n.secrets.activeFingerprint() || n.anyNodeLacks(listed[0]) {
		return err
	}
	return n.applySecrets(listed, true)
}

// applySecrets has everything go by secrets, of which all nodes know the first or do not. The others
// are told that this node knows one once it accepts whatever is made with it.
func (n *Node) applySecrets(listed secret.Set, allKnowFirst bool) error {
	n.secrets.mu.Lock()
	use := n.secrets.use
	next := use.Next(listed, allKnowFirst, time.Now())
	ordered := next.Order(listed)
	same := next.Now == use.Now && ordered.Equal(n.currentSecrets())
	if same {
		n.secrets.listed = listed // perhaps in another order
	}
	n.secrets.mu.Unlock()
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
	n.secrets.mu.Lock()
	defer n.secrets.mu.Unlock()
	n.secrets.listed, n.secrets.use = listed, next
	n.secrets.ordered.Store(&ordered)
	return nil
}

// activeFingerprint returns the fingerprint of the secret in use.
func (s *secretState) activeFingerprint() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.use.Now
}

// tryOtherSecrets has a node that reaches nobody speak by one secret after the other: those
// that it looks for may have changed theirs while it was away.
func (n *Node) tryOtherSecrets(alone time.Duration) {
	known := n.currentSecrets()
	if offset := int(alone/secretTryInterval) % len(known); len(known) > 1 && alone >= secretTryInterval {
		if err := n.gossip.Use(slices.Concat(known[offset:], known[:offset])); err != nil {
			n.log.Error("cannot try another secret", zap.Error(err))
		}
	}
}

// anyNodeLacks reports whether another node does not say that it knows a secret.
func (n *Node) anyNodeLacks(key []byte) bool {
	replies := core.CallOthers(n.running, n.Core, secretsQueryTimeout, func(ctx context.Context, id kv.NodeID) (reply schema.Secrets, err error) {
		err = n.callAdminAPI(ctx, id, http.MethodGet, "/secrets", &reply)
		return reply, err
	})
	return slices.ContainsFunc(replies, func(a core.Reply[schema.Secrets]) bool {
		return a.Err != nil || !a.Value.Knows(secret.Fingerprint(key))
	})
}

// Secrets implements [api.Inspector].
func (i inspector) Secrets() schema.Secrets {
	i.secrets.mu.Lock()
	defer i.secrets.mu.Unlock()
	out := schema.Secrets{Node: i.cfg.Name, Problem: i.secrets.problem}
	for _, one := range i.secrets.listed {
		s := schema.Secret{ID: secret.Fingerprint(one)}
		s.Used = s.ID == i.secrets.use.Now
		if at, ended := i.secrets.use.Ended[s.ID]; ended {
			until := vclock.TokenExpiry(at)
			s.Until = &until
		}
		out.Secrets = append(out.Secrets, s)
	}
	return out
}

// tokenKeyring returns the keyring of the cluster, nil before the node is in one.
func (n *Node) tokenKeyring() *vclock.Keyring {
	known := n.secrets.ordered.Load()
	if k := n.keyring.Load(); k != nil && k.secrets == known {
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

	secrets *secret.Set
}
