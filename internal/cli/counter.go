package cli

import (
	"context"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/kv"
)

type CounterCmd struct {
	Get    counterGetCmd    `cmd:"" help:"Print the number."`
	Add    counterAddCmd    `cmd:"" help:"Add to the number."`
	Set    counterSetCmd    `cmd:"" help:"Put another number in its place."`
	Delete counterDeleteCmd `cmd:"" help:"Remove the number."`
}

// Help is the detail below the commands.
func (*CounterCmd) Help() string {
	return `What clients add at the same moment all counts.

Examples:
  starling counter add site/visits 5
  starling counter add site/visits -0.5
  starling counter get site/visits`
}

func printNumber(p OutputFlags, env *Env, n client.Number, err error) error {
	if err != nil {
		return err
	}
	return p.Print(env.Stdout, map[string]client.Number{"value": n}, func(p *Page) { p.Linef("%v", n) })
}

type counterGetCmd struct{ queryCmd }

// Run prints the number.
func (c *counterGetCmd) Run(ctx context.Context, env *Env) error {
	return c.WithClient(ctx, func(cl *client.Client) error {
		n, err := cl.Counter(kv.Key(c.Key)).Get(ctx, c.readOptions())
		return printNumber(c.queryCmd.OutputFlags, env, n, err)
	})
}

type counterAddCmd struct {
	mutationCmd

	Amount string `arg:"" optional:"" default:"1" help:"What to add: 1 by default."`
}

// Run adds to the number.
func (c *counterAddCmd) Run(ctx context.Context, env *Env) error {
	by, err := parseNumber(c.Amount)
	if err != nil {
		return err
	}
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		n, err := cl.Counter(key).AddNumber(ctx, by, write)
		return printNumber(c.mutationCmd.OutputFlags, env, n, err)
	})
}

func parseNumber(text string) (client.Number, error) {
	n, err := kv.ParseNumber(text)
	if err != nil {
		return n, Usagef("%q: write a number, such as 5 or 0.5 (%w)", text, err)
	}
	return n, nil
}

type counterSetCmd struct {
	mutationCmd

	Value string `arg:"" help:"The number."`
}

// Run sets the number.
func (c *counterSetCmd) Run(ctx context.Context, env *Env) error {
	to, err := parseNumber(c.Value)
	if err != nil {
		return err
	}
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		return printNumber(c.mutationCmd.OutputFlags, env, to, cl.Counter(key).Set(ctx, to, write))
	})
}

type counterDeleteCmd struct{ mutationCmd }

// Run removes the number.
func (c *counterDeleteCmd) Run(ctx context.Context, env *Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		removed := 0
		there, err := cl.Counter(key).Delete(ctx, write)
		if there {
			removed = 1
		}
		return c.printRemoved(env, removed, err)
	})
}

type ExpireCmd struct {
	mutationCmd

	After string `arg:"" optional:"" help:"Time to live: seconds, or as 30m; never takes the end away. Without it, the end is shown."`
}

// Help is the detail below the flags.
func (*ExpireCmd) Help() string {
	return `At its end a key goes with all that stands under it: its value and its items.

Examples:
  starling expire carts/ann 30m
  starling expire carts/ann
  starling expire carts/ann never`
}

// Run sets or shows the end of a key.
func (c *ExpireCmd) Run(ctx context.Context, env *Env) error {
	after, err := c.parseTTL()
	if err != nil {
		return err
	}
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		var at time.Time
		var err error
		if c.After == "" {
			at, err = cl.Expires(ctx, key, client.Read{N: c.N, Timeout: c.Timeout})
		} else {
			at, err = cl.Expire(ctx, key, after, write)
		}
		if err != nil {
			return err
		}
		out := struct {
			Expires *time.Time `json:"expires"` // null: never
		}{}
		text := key.String() + " does not end"
		if !at.IsZero() {
			out.Expires = &at
			text = key.String() + " ends at " + at.UTC().Format(time.RFC3339)
		}
		return c.Print(env.Stdout, out, func(p *Page) { p.Linef("%s", text) })
	})
}

func (c *ExpireCmd) parseTTL() (time.Duration, error) {
	if c.After == "" || c.After == "never" {
		return 0, nil
	}
	d, err := ParseDuration(c.After)
	switch {
	case err != nil:
		return 0, Usagef("%w", err)
	case d <= 0:
		return 0, Usagef("%s: use a second or more, or never; starling delete --items ends a key at once", c.After)
	}
	return d, nil
}
