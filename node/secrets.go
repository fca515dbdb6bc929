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
	"github.com/starling-kv/starling/internal/auth/secretfile"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/diagnostics/background"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
	"github.com/starling-kv/starling/node/internal/filewatch"
	"github.com/starling-kv/starling/vclock"
)

const (
	// secretsPollInterval is how often the node reloads the secret file and, during a rotation, asks the
	// other nodes which secrets they accept.
	secretsPollInterval = time.Second
	// fileReadTimeout is how long reading the secret file may hang before the node warns operators.
	fileReadTimeout = 10 * time.Second
	// secretsQueryTimeout limits the wait for the other nodes to report their secrets.
	secretsQueryTimeout = 2 * time.Second
	// secretTryInterval is how long an isolated node gossips with one secret before it tries the next.
	secretTryInterval = 10 * time.Second
)

// secretState holds the cluster secrets of a running node.
type secretState struct {
	ordered atomic.Pointer[secret.Set] // the secrets with the active one first; see [secret.Use.Order]
	file    *filewatch.Files[secretFile]

	mu      sync.Mutex // guards the fields below; never held during I/O
	listed  secret.Set // the secrets in the order in which the secret file lists them
	use     secret.Use
	problem string // why the secret file is being ignored; empty if it is not
}

// initSecrets starts with the configured secrets. Changes to the secret file replace them later.
func (n *Node) initSecrets() {
	n.secrets.listed = n.cfg.Secrets
	n.secrets.ordered.Store(new(n.cfg.Secrets))
	n.secrets.file = filewatch.New(secretFile{listed: n.cfg.Secrets},
		func(last secretFile) secretFile { return last.reload(n.cfg.SecretFile) })
}

// currentSecrets returns the cluster's secrets. The node signs and encrypts with the first, and accepts all
// of them.
func (n *Node) currentSecrets() secret.Set { return *n.secrets.ordered.Load() }

// loadSecretUse reads from disk which cluster secret the node signed and encrypted with before its restart,
// and makes that one active again.
func (n *Node) loadSecretUse() error {
	stored, err := n.Store().GetMeta(core.MetadataSecrets)
	if err != nil {
		return err
	}
	n.secrets.mu.Lock()
	defer n.secrets.mu.Unlock()
	if len(stored) > 0 {
		if err := json.Unmarshal(stored, &n.secrets.use); err != nil {
			return fmt.Errorf("decode the stored state of the secrets: %w", err)
		}
	}
	ordered := n.secrets.use.Order(n.secrets.listed)
	n.secrets.ordered.Store(&ordered)
	return nil
}

// pollSecretFile keeps reloading the secret file. It is separate from watchSecrets, because a read may hang.
func (n *Node) pollSecretFile(ctx context.Context) { n.secrets.file.Run(ctx, secretsPollInterval) }

// watchSecrets applies the changes of the secret file, until the node closes.
func (n *Node) watchSecrets(ctx context.Context) {
	file := n.secrets.file
	for reached := time.Now(); ctx.Err() == nil; _ = deadline.Sleep(ctx, secretsPollInterval) {
		read := file.Last()
		if waited := file.PendingFor(); waited > fileReadTimeout {
			read.problem = fmt.Sprintf("reading %s has been blocked for %v: %s", n.cfg.SecretFile, waited.Truncate(time.Second), staysInUse)
		}
		background.Secrets.ReportProblem(n.log, read.problem)
		if n.secrets.setProblem(read.problem) {
			n.log.Warn("the secret file needs attention", zap.String("problem", read.problem))
		}
		//nolint:contextcheck // a write of metadata always finishes
		if err := n.rotateSecrets(read.listed); background.Secrets.ReportFor(n.log, "rotation", err) != nil {
			n.log.Error("could not apply the secrets from the secret file", zap.Error(err))
		}
		if !n.gossip.Alone() {
			reached = time.Now()
		}
		n.tryOtherSecrets(time.Since(reached))
	}
}

// secretFile holds the secrets from the last valid version of the secret file.
type secretFile struct {
	listed  secret.Set
	problem string // why the current file is being ignored; empty if it is valid
}

const staysInUse = "the previous secrets stay in use"

// reload reads the secret file again. It keeps the previous secrets if the file is invalid. It skips a pipe,
// which was drained when the node started.
func (f secretFile) reload(path string) secretFile {
	if info, err := os.Stat(path); path == "" || err == nil && !info.Mode().IsRegular() {
		return f
	}
	text, err := secretfile.Read(path)
	listed := f.listed
	if err == nil {
		listed, err = secret.Parse(text)
	}
	if err != nil {
		return secretFile{f.listed, fmt.Sprintf("%s: %v: %s", path, err, staysInUse)}
	}
	return secretFile{listed: listed}
}

// setProblem records the current problem with the secret file, and reports whether the file was fine until
// now.
func (s *secretState) setProblem(problem string) (first bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	first = s.problem == "" && problem != ""
	s.problem = problem
	return first
}

// rotateSecrets makes the node accept all listed secrets. It then switches to the first of them, but only if
// all other nodes accept that secret.
func (n *Node) rotateSecrets(listed secret.Set) error {
	err := n.applySecrets(listed, false)
	if err != nil || secret.Fingerprint(listed[0]) == n.secrets.activeFingerprint() || n.anyNodeLacks(listed[0]) {
		return err
	}
	return n.applySecrets(listed, true)
}

// applySecrets makes the node accept the listed cluster secrets. allKnowFirst says that every node accepts
// the first of them, so this node may start to sign and encrypt with that secret.
//
// The node reports the new list to others only after all its components have the list. It therefore never
// advertises a secret that it would still reject.
func (n *Node) applySecrets(listed secret.Set, allKnowFirst bool) error {
	n.secrets.mu.Lock()
	use := n.secrets.use
	next := use.Next(listed, allKnowFirst, time.Now())
	ordered := next.Order(listed)
	same := next.Now == use.Now && ordered.Equal(n.currentSecrets())
	if same {
		n.secrets.listed = listed // store the list anyway, because the file may have reordered the same secrets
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
	if err := n.gossip.SetSecrets(ordered); err != nil {
		return err
	}
	n.log.Info("applied the cluster secrets", zap.String("used", next.Now), zap.Int("known", len(ordered)))
	n.secrets.mu.Lock()
	defer n.secrets.mu.Unlock()
	n.secrets.listed, n.secrets.use = listed, next
	n.secrets.ordered.Store(&ordered)
	return nil
}

// activeFingerprint returns the fingerprint of the secret that the node signs and encrypts with.
func (s *secretState) activeFingerprint() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.use.Now
}

// tryOtherSecrets makes an isolated node gossip with each of its secrets in turn, because the other nodes may
// have rotated their secret while this node was down. alone is how long the node has been isolated.
func (n *Node) tryOtherSecrets(alone time.Duration) {
	known := n.currentSecrets()
	if offset := int(alone/secretTryInterval) % len(known); len(known) > 1 && alone >= secretTryInterval {
		if err := n.gossip.SetSecrets(slices.Concat(known[offset:], known[:offset])); err != nil {
			n.log.Error("could not switch gossip to another secret", zap.Error(err))
		}
	}
}

// anyNodeLacks reports whether some other node has not confirmed that it accepts the secret.
func (n *Node) anyNodeLacks(key []byte) bool {
	query := func(ctx context.Context, id kv.NodeID) (reply schema.Secrets, err error) {
		err = n.callAdminAPI(ctx, id, http.MethodGet, "/secrets", &reply)
		return reply, err
	}
	replies := core.CallOthers(n.running, n.Core, secretsQueryTimeout, query)
	return slices.ContainsFunc(replies, func(a core.Reply[schema.Secrets]) bool {
		return a.Err != nil || !a.Value.Knows(secret.Fingerprint(key))
	})
}

// Secrets returns the fingerprints of the secrets that the node accepts, and marks the active one.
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

// tokenKeyring returns the keyring that signs and verifies causal context tokens. It returns nil until the
// node belongs to a cluster.
func (n *Node) tokenKeyring() *vclock.Keyring {
	known := n.secrets.ordered.Load()
	if k := n.keyring.Load(); k != nil && k.secrets == known {
		return k.Keyring
	}
	id, ok := n.Views().Cluster()
	if !ok {
		return nil
	}
	// With a wrong system clock, the node would issue tokens that the others reject as expired. The hybrid clock follows the cluster.
	k := &keyring{vclock.NewKeyring((*known)[0], id[:], n.Clock().Time, (*known)[1:]...), known}
	n.keyring.Store(k)
	return k.Keyring
}

// keyring caches a token keyring together with the secrets from which it was derived.
type keyring struct {
	*vclock.Keyring

	secrets *secret.Set
}
