package datacmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/node/storage/datadir"
)

// WatchCmd implements starling watch.
type WatchCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Prefix base.RawText `placeholder:"TEXT" help:"Watch only the keys with this prefix."`
	Now    bool         `help:"Skip the existing keys, and report only new changes."`
	Synced bool         `help:"Also report when the watch has caught up."`
	Cursor string       `type:"path" placeholder:"FILE" help:"Save the position in this file, and resume from it."`
	Exec   string       `placeholder:"COMMAND" help:"Run this shell command for each change, instead of printing it."`

	Bucket string `arg:"" help:"The bucket."`
}

// Help returns the long description that --help prints for the command.
func (*WatchCmd) Help() string {
	return `Prints a line for each existing key, and then for each key that changes: the key, a tab and
the value. With -o json, it prints one object per line with the full event. Press Ctrl-C to stop.

The --exec command gets the value on standard input, the key in STARLING_KEY, and one of set,
deleted, reset or synced in STARLING_CHANGE. An expired key counts as deleted, with
STARLING_EXPIRED=true. Only one command runs at a time.

Examples:
  starling watch carts
  starling watch carts --prefix a --exec ./rebuild.sh
  starling watch carts --cursor carts.cursor -o json`
}

// Run prints changes until ctx is done.
func (c *WatchCmd) Run(ctx context.Context, env *base.Env) error {
	if strings.Contains(c.Bucket, "/") {
		return base.Usagef("invalid bucket %s: give only its name, such as carts, and select keys with --prefix", c.Bucket)
	}
	what := client.Watch{Prefix: string(c.Prefix), Now: c.Now, Synced: c.Synced}
	if c.Cursor != "" {
		text, err := os.ReadFile(c.Cursor)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return base.Usagef("--cursor: %w", err)
		}
		what.Cursor = strings.TrimSpace(string(text))
	}
	watching, abort := context.WithCancelCause(ctx)
	defer abort(nil)
	var distrust distrustTimer
	cl, err := c.NewClient(ctx, func(err error) {
		base.Printf(env.Stderr, "starling: %v; trying again\n", err)
		if distrust.hasExpired(err, time.Now()) {
			abort(err)
		}
	})
	if err != nil {
		return err
	}
	defer cl.Close()
	defer base.UpdateCredentials(ctx, cl)()
	for e, err := range cl.Watch(watching, c.Bucket, what) {
		switch {
		case ctx.Err() != nil:
			return nil
		case err != nil:
			return cmp.Or(context.Cause(watching), err)
		}
		distrust.reset()
		if err := c.handleEvent(ctx, env, e); err != nil {
			return err
		}
		if c.Cursor != "" && e.Cursor != what.Cursor {
			what.Cursor = e.Cursor
			if err := datadir.ReplaceFile(c.Cursor, []byte(e.Cursor+"\n")); err != nil {
				return fmt.Errorf("save the cursor: %w", err)
			}
		}
	}
	return nil
}

// distrustTimer measures for how long every attempt has failed on a node's certificate.
type distrustTimer struct {
	mu          sync.Mutex
	first, last time.Time
}

// hasExpired records a failed attempt, and reports whether the watch should give up. A pause between failures means that an
// attempt has succeeded.
func (d *distrustTimer) hasExpired(err error, now time.Time) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if _, distrusted := errors.AsType[*tls.CertificateVerificationError](err); !distrusted {
		return false
	}
	if now.Sub(d.last) > base.RefusalGrace/2 {
		d.first = now
	}
	d.last = now
	return now.Sub(d.first) >= base.RefusalGrace
}

func (d *distrustTimer) reset() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.last = time.Time{}
}

// handleEvent prints an event, or runs the --exec command for it.
func (c *WatchCmd) handleEvent(ctx context.Context, env *base.Env, e client.Event) error {
	switch {
	case c.Exec != "":
		return c.runExec(ctx, env, e)
	case c.IsJSON():
		return c.Print(env.Stdout, newEventJSON(e), nil)
	}
	_, err := fmt.Fprintf(env.Stdout, "%s\t%s\n", base.Printable(e.Key.Name), describeEvent(e))
	return err
}

// describeEvent returns a short description of a key's new state.
func describeEvent(e client.Event) string {
	switch {
	case e.Reset:
		return "(reset: all current keys follow)"
	case e.Synced:
		return "(synced)"
	case e.Expired:
		return "(expired)"
	case e.Deleted:
		return "(deleted)"
	case len(e.Siblings) == 0:
		return "(" + strings.Join(e.Holds, ", ") + ")"
	case len(e.Siblings) > 1:
		return fmt.Sprintf("(%d values)", len(e.Siblings))
	}
	return previewValue(e.Siblings[0].Data)
}

// runExec runs the --exec command for an event. If the command fails, runExec prints the error and the watch
// continues.
func (c *WatchCmd) runExec(ctx context.Context, env *base.Env, e client.Event) error {
	change, value := "set", []byte(nil)
	switch {
	case e.Reset:
		change = "reset"
	case e.Synced:
		change = "synced"
	case e.Deleted:
		change = "deleted"
	case len(e.Siblings) > 0:
		value = e.Siblings[0].Data
	}
	command := exec.CommandContext(ctx, "sh", "-c", c.Exec) //nolint:gosec // running the user's command is the purpose
	command.Env = append(os.Environ(), "STARLING_KEY="+strings.ReplaceAll(e.Key.Name, "\x00", ""), "STARLING_CHANGE="+change,
		"STARLING_EXPIRED="+strconv.FormatBool(e.Expired))
	command.Stdin, command.Stdout, command.Stderr = bytes.NewReader(value), env.Stdout, env.Stderr
	if err := command.Run(); err != nil && ctx.Err() == nil {
		base.Printf(env.Stderr, "starling: %s for %s: %v\n", c.Exec, base.Printable(e.Key.Name), err)
	}
	return nil
}

// eventJSON is the JSON output for one watch event.
type eventJSON struct {
	Key     jsontext.Text   `json:"key,omitempty"`
	Values  []jsontext.Text `json:"values,omitempty"`
	Holds   []string        `json:"holds,omitempty"`
	Deleted bool            `json:"deleted,omitempty"`
	Expired bool            `json:"expired,omitempty"`
	Reset   bool            `json:"reset,omitempty"`
	Synced  bool            `json:"synced,omitempty"`
	Cursor  string          `json:"cursor"`
}

func newEventJSON(e client.Event) eventJSON {
	out := eventJSON{
		Key: jsontext.Text(e.Key.Name), Holds: e.Holds, Deleted: e.Deleted, Expired: e.Expired,
		Reset: e.Reset, Synced: e.Synced, Cursor: e.Cursor,
	}
	for _, s := range e.Siblings {
		out.Values = append(out.Values, jsontext.Text(s.Data))
	}
	return out
}
