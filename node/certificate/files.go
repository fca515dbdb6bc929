package certificate

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/starling-kv/starling/internal/filewatch"
)

const (
	// look is how often the files are looked at.
	look = time.Second
	// firstRead bounds the read at the start, and silent is when operators are told that the
	// files do not answer.
	firstRead, silent = 30 * time.Second, 10 * time.Second
)

// Files are the certificate and the key of an operator. They are read again when they
// change; while what they hold is no pair, the last one that was stays in use. They are
// safe for concurrent use.
type Files struct {
	certificate, key string
	now              func() time.Time

	content *filewatch.Files[content]
}

// content is what the files held when they were read last.
type content struct {
	last   *tls.Certificate
	read   [2]version // when last was, or broken
	broken error      // what was read since
}

// version tells two contents of a file apart.
type version struct {
	changed time.Time
	size    int64
}

// ReadFiles reads a certificate with what signed it, and its key, both as PEM.
func ReadFiles(ctx context.Context, certificate, key string, now func() time.Time) (*Files, error) {
	f := &Files{certificate: certificate, key: key, now: now}
	f.content = filewatch.New(content{}, f.refresh)
	late := fmt.Errorf("%s or %s was not read within %v: is the mount there on which it lies?", certificate, key, firstRead)
	ctx, cancel := context.WithTimeoutCause(ctx, firstRead, late)
	defer cancel()
	return f, errors.Join(f.Refresh(ctx), f.content.Last().broken)
}

// Run looks again and again whether the files have changed, until ctx ends.
func (f *Files) Run(ctx context.Context) { f.content.Run(ctx, look) }

// Refresh looks once, as Run does.
func (f *Files) Refresh(ctx context.Context) error { return f.content.Read(ctx) }

// Get returns the certificate of the moment, as [tls.Config] asks for it.
func (f *Files) Get(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	return f.content.Last().last, nil
}

// refresh reads the files if they have changed.
func (f *Files) refresh(c content) content {
	present := [2]version{versionOf(f.certificate), versionOf(f.key)}
	if c.broken == nil && c.last != nil && present == c.read {
		return c
	}
	// What is broken is read every time: two files are not replaced in one step.
	pair, err := tls.LoadX509KeyPair(f.certificate, f.key)
	if err != nil {
		return content{last: c.last, read: present, broken: fmt.Errorf("%s and %s are no certificate and its key: %w", f.certificate, f.key, err)}
	}
	return content{last: &pair, read: present}
}

// versionOf is zero for a file that is not there.
func versionOf(path string) version {
	info, err := os.Stat(path)
	if err != nil {
		return version{}
	}
	return version{changed: info.ModTime(), size: info.Size()}
}

// expiresSoon is when operators are told that a certificate ends.
const expiresSoon = 7 * 24 * time.Hour

// State says what is in use, and whether that is good: the files can be read, none is
// broken, and the certificate does not expire within a week.
func (f *Files) State() (what string, good bool) {
	c := f.content.Last()
	end := c.last.Leaf.NotAfter
	what = "valid until " + end.UTC().Format(time.RFC3339)
	if f.now().After(end) {
		what = "expired on " + end.UTC().Format(time.RFC3339)
	}
	if waited := f.content.Silent(); waited > silent {
		c.broken = fmt.Errorf("%s or %s has not been read for %v", f.certificate, f.key, waited.Truncate(time.Second))
	}
	if c.broken != nil {
		return fmt.Sprintf("%v: the one before stays in use, %s", c.broken, what), false
	}
	return what, end.Sub(f.now()) > expiresSoon
}
