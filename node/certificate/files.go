package certificate

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/starling-kv/starling/node/internal/filewatch"
)

const (
	// pollInterval is how often the certificate and key files are checked for changes.
	pollInterval = time.Second
	// firstReadTimeout limits the first read of the certificate and key files. hungAfter is how long a later
	// read may hang before [Files.State] reports a problem.
	firstReadTimeout, hungAfter = 30 * time.Second, 10 * time.Second
)

// Files serves a certificate and key from files that the operator provides. It reloads the files when they
// change. While they do not hold a valid key pair, the last valid pair stays in use. Files is safe for
// concurrent use.
type Files struct {
	certificate, key string
	now              func() time.Time

	content *filewatch.Files[content]
}

// content is the result of the last read of the certificate and key files.
type content struct {
	last     *tls.Certificate
	versions [2]version // modification time and size of the certificate file and the key file when they were read
	err      error      // error from reading the files; nil if they held a valid key pair
}

// version detects changes to a file by its modification time and size.
type version struct {
	changed time.Time
	size    int64
}

// ReadFiles loads a certificate chain and its private key from two PEM files.
func ReadFiles(ctx context.Context, certificate, key string, now func() time.Time) (*Files, error) {
	f := &Files{certificate: certificate, key: key, now: now}
	f.content = filewatch.New(content{}, f.reloadIfChanged)
	late := fmt.Errorf("reading %s or %s timed out after %v: check that the file system is mounted and responding",
		certificate, key, firstReadTimeout)
	ctx, cancel := context.WithTimeoutCause(ctx, firstReadTimeout, late)
	defer cancel()
	return f, errors.Join(f.Refresh(ctx), f.content.Last().err)
}

// Run reloads the files whenever they change, until ctx is done.
func (f *Files) Run(ctx context.Context) { f.content.Run(ctx, pollInterval) }

// Refresh checks the files once, and reloads them if they have changed.
func (f *Files) Refresh(ctx context.Context) error { return f.content.Read(ctx) }

// Get returns the current certificate. It has the signature of [tls.Config.GetCertificate].
func (f *Files) Get(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	return f.content.Last().last, nil
}

// reloadIfChanged reads the files again if they have changed or were invalid, and otherwise returns c.
func (f *Files) reloadIfChanged(c content) content {
	present := [2]version{versionOf(f.certificate), versionOf(f.key)}
	if c.err == nil && c.last != nil && present == c.versions {
		return c
	}
	// An invalid key pair is read again on every poll, because the operator may have replaced only one of the
	// two files so far.
	pair, err := tls.LoadX509KeyPair(f.certificate, f.key)
	if err != nil {
		err = fmt.Errorf("%s and %s are not a valid certificate and key: %w", f.certificate, f.key, err)
		return content{last: c.last, versions: present, err: err}
	}
	return content{last: &pair, versions: present}
}

// versionOf returns a file's modification time and size, or the zero value if the file is inaccessible.
func versionOf(path string) version {
	info, err := os.Stat(path)
	if err != nil {
		return version{}
	}
	return version{changed: info.ModTime(), size: info.Size()}
}

// expiresSoon is how long before a certificate's expiry State starts to warn.
const expiresSoon = 7 * 24 * time.Hour

// State describes the certificate in use. good is true if the files are readable and valid, and the
// certificate does not expire within a week.
func (f *Files) State() (status string, good bool) {
	c := f.content.Last()
	end := c.last.Leaf.NotAfter
	status = "valid until " + end.UTC().Format(time.RFC3339)
	if f.now().After(end) {
		status = "expired on " + end.UTC().Format(time.RFC3339)
	}
	if err := f.ReloadError(); err != nil {
		return fmt.Sprintf("%v: the previous certificate stays in use, %s", err, status), false
	}
	return status, end.Sub(f.now()) > expiresSoon
}

// ReloadError returns why the files cannot be reloaded, or nil if they can.
func (f *Files) ReloadError() error {
	if waited := f.content.PendingFor(); waited > hungAfter {
		return fmt.Errorf("reading %s or %s has been hanging for %v", f.certificate, f.key, waited.Truncate(time.Second))
	}
	return f.content.Last().err
}
