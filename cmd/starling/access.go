package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/url"
	"strings"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/schema"
)

type accessCmd struct {
	Close accessCloseCmd `cmd:"" help:"Have all nodes ask everybody for an access token."`
	Open  accessOpenCmd  `cmd:"" help:"Let everybody do everything who reaches a node."`
}

type accessFlags struct {
	reach
	printer
}

type accessCloseCmd struct{ accessFlags }

// Help is the detail below the flags.
func (*accessCloseCmd) Help() string {
	return `It holds at once, without a restart, and until starling access open. Clients on other
machines must then speak HTTPS, too. Give them tokens before: an open cluster takes them.

Examples:
  starling access close --secret-file secret`
}

// Run closes the cluster.
func (c *accessCloseCmd) Run(ctx context.Context, w *world) error { return c.set(ctx, w, true) }

type accessOpenCmd struct{ accessFlags }

// Run opens the cluster.
func (c *accessOpenCmd) Run(ctx context.Context, w *world) error { return c.set(ctx, w, false) }

func (c *accessFlags) set(ctx context.Context, w *world, shut bool) error {
	var out struct {
		schema.Hearing

		Closed bool `json:"closed"`
	}
	if err := c.order(ctx, http.MethodPut, "/access", map[string]bool{"closed": shut}, &out); err != nil {
		return err
	}
	return c.print(w.stdout, out, func(p *page) {
		said := "open to everybody"
		if out.Closed {
			said = "closed: everybody needs an access token"
		}
		p.linef("%s, known to %s", said, strings.Join(out.Known, " "))
		p.unheard(out.Hearing)
	})
}

func nameOf(token string) string { return url.PathEscape(access.NameOf(token)) }

// order asks the first node that answers to do what an admin may order there.
func (r reach) order(ctx context.Context, method, path string, body, into any) (err error) {
	var text []byte
	if body != nil {
		if text, err = json.Marshal(body); err != nil {
			return err
		}
	}
	var failed error
	for _, seed := range r.seeds(ctx) {
		err := orderAt(ctx, method, seed+path, text, into)
		if e, silent := errors.AsType[*exitError](err); !silent || e.code != exitNoAnswer {
			return plainly(err)
		}
		if failed == nil {
			failed = err
		}
	}
	return failed
}

func orderAt(ctx context.Context, method, target string, text []byte, into any) error {
	ctx, cancel := context.WithTimeoutCause(ctx, changeTimeout, silentFor(changeTimeout))
	defer cancel()
	body, err := send(ctx, method, target, bytes.NewReader(text))
	if err != nil {
		return err
	}
	defer body.Close() //nolint:errcheck // read to its end, or given up
	if err := json.NewDecoder(io.LimitReader(body, maxLook)).Decode(into); err != nil {
		return silent(ctx, target, err)
	}
	return nil
}
