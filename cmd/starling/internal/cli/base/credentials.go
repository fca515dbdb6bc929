package base

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

// credentialFiles keeps a command's [Caller] up to date while its secret, token or CA is rotated.
type credentialFiles struct {
	paths []string // empty if the credentials cannot change
	load  func() (Caller, error)

	mu        sync.Mutex
	versions  []os.FileInfo // of the files from which current was loaded
	current   Caller
	refusal   error // the last rejection of the credentials by a node, or of a node's certificate
	refusedAt time.Time
}

// listCredentialFiles returns the files that the command reads its credentials from.
func (r ClusterFlags) listCredentialFiles(env *Env) []string {
	file := cmp.Or(r.SecretFile, r.TokenFile)
	if file == "" && env.Getenv(TokenVariable) == "" {
		file = env.Getenv(secretFileVariable)
	}
	return slices.DeleteFunc([]string{file, r.CA}, func(path string) bool { return path == "" })
}

// statFiles returns nil unless all paths are regular files. A pipe, such as --token-file <(command), can be read only once.
func statFiles(paths []string) (versions []os.FileInfo) {
	for _, path := range paths {
		info, err := os.Stat(path)
		if err != nil || !info.Mode().IsRegular() {
			return nil
		}
		versions = append(versions, info)
	}
	return versions
}

func isSameVersion(a, b os.FileInfo) bool {
	return os.SameFile(a, b) && a.Size() == b.Size() && a.ModTime().Equal(b.ModTime())
}

// refreshCaller returns the Caller for the files' current contents. While a file is missing or invalid, which it briefly is when it
// is rewritten, the earlier credentials stay in use.
func (f *credentialFiles) refreshCaller() Caller {
	f.mu.Lock()
	defer f.mu.Unlock()
	versions := statFiles(f.paths)
	if versions == nil || slices.EqualFunc(versions, f.versions, isSameVersion) {
		return f.current
	}
	if next, err := f.load(); err == nil && next.Scheme == f.current.Scheme && next.hasSecret == f.current.hasSecret {
		next.files, next.Bearer = f, f.current.Bearer // earlier copies of the Caller share the Bearer
		next.Bearer.Set(next.Token)
		f.current, f.versions = next, versions
	}
	return f.current
}

// isRefusal reports whether err means that the command's credentials do not fit a node.
func isRefusal(err error) bool {
	_, distrusted := errors.AsType[*tls.CertificateVerificationError](err)
	reported, _ := errors.AsType[*kv.Error](err)
	return distrusted || (reported != nil && (reported.Code == kv.CodeNoAccess || reported.Code == kv.CodeLacksRole))
}

// noteFailure remembers err if it is a refusal, and returns it.
func (f *credentialFiles) noteFailure(err error) error {
	if f != nil && isRefusal(err) {
		f.mu.Lock()
		defer f.mu.Unlock()
		f.refusal, f.refusedAt = err, time.Now()
	}
	return err
}

// FindRefusal returns an error if, after the given time, a node has rejected the command's credentials or has presented an untrusted
// certificate. A command that turns to other nodes would otherwise report only that none responds.
func FindRefusal(ctx context.Context, since time.Time) error {
	f := CallerFrom(ctx).files
	if f == nil {
		return nil
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.refusal == nil || f.refusedAt.Before(since) {
		return nil
	}
	return fmt.Errorf("the command's credentials do not fit the cluster: %w", f.refusal)
}

// RefusalGrace is how long a command that runs until it is stopped waits for its credential files to be corrected.
const RefusalGrace = 30 * time.Second

// ExplainRefusal adds the result of [FindRefusal] to an error of a command that could not reach the nodes.
func ExplainRefusal(ctx context.Context, err error) error {
	if err == nil || isRefusal(err) {
		return err
	}
	if refusal := FindRefusal(ctx, time.Now().Add(-RefusalGrace)); refusal != nil {
		return fmt.Errorf("%w; %s", err, refusal.Error()) // the exit code stays that of err
	}
	return err
}

// UpdateCredentials gives cl the current token and CAs of the command once a second, until stop is called.
func UpdateCredentials(ctx context.Context, cl *client.Client) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var updater sync.WaitGroup
	updater.Go(func() {
		ticker := time.NewTicker(time.Second)
		defer ticker.Stop()
		for {
			select {
			case <-ctx.Done():
				return
			case <-ticker.C:
				caller := CallerFrom(ctx)
				cl.SetToken(caller.Token)
				cl.SetRoots(caller.RootCAs)
			}
		}
	})
	return func() {
		cancel()
		updater.Wait()
	}
}
