package cli

import (
	"context"
	"math"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
)

type SetCmd struct {
	Add    setAddCmd    `cmd:"" help:"Add items."`
	Remove setRemoveCmd `cmd:"" help:"Remove items."`
	List   setListCmd   `cmd:"" help:"List the items."`
	Count  setCountCmd  `cmd:"" help:"Print how many items there are."`
	Delete setDeleteCmd `cmd:"" help:"Remove all items."`
}

// Help is the detail below the commands.
func (*SetCmd) Help() string {
	return `What clients add at the same moment is all there, and what they remove is gone.

Examples:
  starling set add carts/ann milk tea
  starling set remove carts/ann tea
  starling set list carts/ann --limit 100`
}

type setAddCmd struct {
	mutationCmd

	Item []RawText `arg:"" help:"The items."`
}

// Run adds items.
func (c *setAddCmd) Run(ctx context.Context, env *Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.Set(key).Change(ctx, toStrings(c.Item), nil, write)
		return c.printChanged(env, done, err)
	})
}

type setRemoveCmd struct {
	mutationCmd

	Item []RawText `arg:"" help:"The items."`
}

// Run removes items.
func (c *setRemoveCmd) Run(ctx context.Context, env *Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.Set(key).Change(ctx, nil, toStrings(c.Item), write)
		return c.printChanged(env, done, err)
	})
}

type setListCmd struct {
	queryCmd
	spanFlags
}

// Run lists the items.
func (c *setListCmd) Run(ctx context.Context, env *Env) error {
	span, err := c.toSpan()
	if err != nil {
		return err
	}
	return c.WithClient(ctx, func(cl *client.Client) error {
		items := cl.Set(kv.Key(c.Key)).Items(ctx, span, c.readOptions())
		return printItems(env, c.OutputFlags, items, Printable, func(item string) any { return jsontext.Text(item) })
	})
}

type setCountCmd struct{ queryCmd }

// Run prints the number of items.
func (c *setCountCmd) Run(ctx context.Context, env *Env) error {
	return c.printCount(ctx, env, func(cl *client.Client) (int, error) { return cl.Set(kv.Key(c.Key)).Count(ctx, c.readOptions()) })
}

type setDeleteCmd struct{ mutationCmd }

// Run removes the set.
func (c *setDeleteCmd) Run(ctx context.Context, env *Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		removed, err := cl.Set(key).Delete(ctx, write)
		return c.printRemoved(env, removed, err)
	})
}

type HashCmd struct {
	Set    hashSetCmd    `cmd:"" help:"Set fields."`
	Add    hashAddCmd    `cmd:"" help:"Add to the number in a field."`
	Remove hashRemoveCmd `cmd:"" help:"Remove fields."`
	Get    hashGetCmd    `cmd:"" help:"Print the value of a field."`
	List   hashListCmd   `cmd:"" help:"List the fields."`
	Count  hashCountCmd  `cmd:"" help:"Print how many fields there are."`
	Delete hashDeleteCmd `cmd:"" help:"Remove all fields."`
}

// Help is the detail below the commands.
func (*HashCmd) Help() string {
	return `Changes of different fields never meet; of one field the latest value is shown.

Examples:
  starling hash set users/7 name=Ann mail=ann@example.com
  starling hash add users/7 logins 1
  starling hash get users/7 name`
}

type hashSetCmd struct {
	mutationCmd

	Field []RawText `arg:"" help:"NAME=VALUE."`
}

// Run sets fields.
func (c *hashSetCmd) Run(ctx context.Context, env *Env) error {
	fields, err := parsePairs(c.Field, "name=Ann", func(v string) (string, error) { return v, nil })
	if err != nil {
		return err
	}
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.Hash(key).Change(ctx, client.HashChange{Set: fields}, write)
		return c.printChanged(env, done, err)
	})
}

type hashAddCmd struct {
	mutationCmd

	Field  RawText `arg:"" help:"The field."`
	Amount string  `arg:"" optional:"" default:"1" help:"What to add: 1 by default."`
}

// Run adds to a field.
func (c *hashAddCmd) Run(ctx context.Context, env *Env) error {
	by, err := parseNumber(c.Amount)
	if err != nil {
		return err
	}
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		change := client.HashChange{Add: map[string]client.Number{string(c.Field): by}}
		done, err := cl.Hash(key).Change(ctx, change, write)
		return c.printChanged(env, done, err)
	})
}

type hashRemoveCmd struct {
	mutationCmd

	Field []RawText `arg:"" help:"The fields."`
}

// Run removes fields.
func (c *hashRemoveCmd) Run(ctx context.Context, env *Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.Hash(key).Change(ctx, client.HashChange{Remove: toStrings(c.Field)}, write)
		return c.printChanged(env, done, err)
	})
}

type hashGetCmd struct {
	queryCmd

	Field RawText `arg:"" help:"The field."`
}

// Run prints a value as it is.
func (c *hashGetCmd) Run(ctx context.Context, env *Env) error {
	return c.WithClient(ctx, func(cl *client.Client) error {
		value, err := cl.Hash(kv.Key(c.Key)).Get(ctx, string(c.Field), c.readOptions())
		if err != nil {
			return err
		}
		if c.IsJSON() {
			return c.Print(env.Stdout, map[string]jsontext.Text{"value": jsontext.Text(value)}, nil)
		}
		_, err = env.Stdout.Write([]byte(value))
		return err
	})
}

type hashListCmd struct {
	queryCmd
	spanFlags
}

type fieldJSON struct {
	Field jsontext.Text `json:"field"`
	Value jsontext.Text `json:"value"`
}

// Run lists the fields.
func (c *hashListCmd) Run(ctx context.Context, env *Env) error {
	span, err := c.toSpan()
	if err != nil {
		return err
	}
	return c.WithClient(ctx, func(cl *client.Client) error {
		return printItems(env, c.OutputFlags, cl.Hash(kv.Key(c.Key)).Items(ctx, span, c.readOptions()),
			func(f client.Field) string { return printableFieldName(f.Name) + "=" + Printable(f.Value) },
			func(f client.Field) any { return fieldJSON{jsontext.Text(f.Name), jsontext.Text(f.Value)} })
	})
}

// printableFieldName is printable for what stands before an equals sign.
func printableFieldName(name string) string {
	if strings.Contains(name, "=") {
		return client.Escape(name)
	}
	return Printable(name)
}

type hashCountCmd struct{ queryCmd }

// Run prints the number of fields.
func (c *hashCountCmd) Run(ctx context.Context, env *Env) error {
	return c.printCount(ctx, env, func(cl *client.Client) (int, error) { return cl.Hash(kv.Key(c.Key)).Count(ctx, c.readOptions()) })
}

type hashDeleteCmd struct{ mutationCmd }

// Run removes the hash.
func (c *hashDeleteCmd) Run(ctx context.Context, env *Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		removed, err := cl.Hash(key).Delete(ctx, write)
		return c.printRemoved(env, removed, err)
	})
}

type ZSetCmd struct {
	Set    zsetSetCmd    `cmd:"" help:"Set scores."`
	Add    zsetAddCmd    `cmd:"" help:"Add to the score of an item."`
	Remove zsetRemoveCmd `cmd:"" help:"Remove items."`
	List   zsetListCmd   `cmd:"" help:"List the items by their scores, or by their names."`
	Count  zsetCountCmd  `cmd:"" help:"Print how many items there are."`
	Delete zsetDeleteCmd `cmd:"" help:"Remove all items."`
}

// Help is the detail below the commands.
func (*ZSetCmd) Help() string {
	return `A sorted set: items with scores. What clients add to one score at the same
moment all counts.

Examples:
  starling zset set games/top ann=12.5 bob=3
  starling zset add games/top bob 1
  starling zset list games/top --highest --limit 10`
}

type zsetSetCmd struct {
	mutationCmd

	Item []RawText `arg:"" help:"ITEM=SCORE."`
}

// Run sets scores.
func (c *zsetSetCmd) Run(ctx context.Context, env *Env) error {
	scores, err := parsePairs(c.Item, "ann=12.5", parseScore)
	if err != nil {
		return err
	}
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.ZSet(key).Change(ctx, client.ZSetChange{Set: scores}, write)
		return c.printChanged(env, done, err)
	})
}

type zsetAddCmd struct {
	mutationCmd

	Item   RawText `arg:"" help:"The item."`
	Amount float64 `arg:"" optional:"" default:"1" help:"What to add: 1 by default."`
}

// Run adds to a score.
func (c *zsetAddCmd) Run(ctx context.Context, env *Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.ZSet(key).Change(ctx, client.ZSetChange{Add: map[string]float64{string(c.Item): c.Amount}}, write)
		return c.printChanged(env, done, err)
	})
}

type zsetRemoveCmd struct {
	mutationCmd

	Item []RawText `arg:"" help:"The items."`
}

// Run removes items.
func (c *zsetRemoveCmd) Run(ctx context.Context, env *Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.ZSet(key).Change(ctx, client.ZSetChange{Remove: toStrings(c.Item)}, write)
		return c.printChanged(env, done, err)
	})
}

type zsetListCmd struct {
	queryCmd
	spanFlags

	By      string  `enum:"score,name" default:"score" help:"Order: score or name."`
	Highest bool    `help:"The highest scores first."`
	From    float64 `placeholder:"SCORE" default:"-inf" help:"The lowest score."`
	To      float64 `placeholder:"SCORE" default:"+inf" help:"The highest score."`
}

type scoreJSON struct {
	Item  jsontext.Text `json:"item"`
	Score float64       `json:"score"`
}

// Run lists the items.
func (c *zsetListCmd) Run(ctx context.Context, env *Env) error {
	span, err := c.toSpan()
	if err != nil {
		return err
	}
	byName, bounded := c.By == "name", c.Highest || !math.IsInf(c.From, 0) || !math.IsInf(c.To, 0)
	switch {
	case byName && bounded:
		return Usagef("--highest, --from and --to are for --by score")
	case !byName && c.After != nil:
		return Usagef("--after is for --by name: use --from with the last score")
	}
	return c.WithClient(ctx, func(cl *client.Client) error {
		set := cl.ZSet(kv.Key(c.Key))
		items := set.ByScore(ctx, client.Scores{From: &c.From, To: &c.To, Highest: c.Highest, Limit: span.Limit}, c.readOptions())
		if byName {
			items = set.Items(ctx, span, c.readOptions())
		}
		return printItems(env, c.OutputFlags, items,
			func(s client.Scored) string {
				return Printable(s.Item) + "=" + strconv.FormatFloat(s.Score, 'f', -1, 64)
			},
			func(s client.Scored) any { return scoreJSON{jsontext.Text(s.Item), s.Score} })
	})
}

type zsetCountCmd struct{ queryCmd }

// Run prints the number of items.
func (c *zsetCountCmd) Run(ctx context.Context, env *Env) error {
	return c.printCount(ctx, env, func(cl *client.Client) (int, error) { return cl.ZSet(kv.Key(c.Key)).Count(ctx, c.readOptions()) })
}

type zsetDeleteCmd struct{ mutationCmd }

// Run removes the set.
func (c *zsetDeleteCmd) Run(ctx context.Context, env *Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		removed, err := cl.ZSet(key).Delete(ctx, write)
		return c.printRemoved(env, removed, err)
	})
}
