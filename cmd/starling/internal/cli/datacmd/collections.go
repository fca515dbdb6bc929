package datacmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/client"
	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

// itemFlags are the options that all commands on counters, collections and expiry share.
type itemFlags struct {
	N       int           `placeholder:"N" help:"Replication factor."`
	Timeout time.Duration `placeholder:"TIME" help:"Time limit for each attempt: seconds, or a duration such as 250ms."`
}

// queryCmd is the common part of the commands that read a counter or a collection.
type queryCmd struct {
	base.ClusterFlags
	base.OutputFlags
	itemFlags

	R   string      `placeholder:"R" help:"Read quorum: a number, one, quorum, all, each_quorum or local_quorum."`
	Key base.KeyArg `arg:"" help:"The key, as BUCKET/KEY."`
}

func (c *queryCmd) readOptions() client.Read { return client.Read{N: c.N, R: c.R, Timeout: c.Timeout} }

// printCount prints the number of items in a collection, which it gets by calling the given function.
func (c *queryCmd) printCount(ctx context.Context, env *base.Env, of func(*client.Client) (int, error)) error {
	return c.WithClient(ctx, func(cl *client.Client) error {
		n, err := of(cl)
		if err != nil {
			return err
		}
		return c.Print(env.Stdout, map[string]int{"count": n}, func(p *base.Page) { p.Linef("%d", n) })
	})
}

// addCollectionHint improves the not-found error of a key that has a collection but no plain value. It
// appends the kind of collection and the advice that remedy returns for that kind.
func addCollectionHint(ctx context.Context, cl *client.Client, key kv.Key, failed error, remedy func(kind string) string) error {
	if !client.IsNotFound(failed) {
		return failed
	}
	for _, kind := range []struct {
		name  string
		count func(context.Context, client.Read) (int, error)
	}{{"set", cl.Set(key).Count}, {"hash", cl.Hash(key).Count}, {"zset", cl.ZSet(key).Count}} {
		if n, err := kind.count(ctx, client.Read{}); err == nil && n > 0 {
			if e, ok := errors.AsType[*kv.Error](failed); ok {
				e.Message, _, _ = strings.Cut(e.Message, ";") // the node's own advice does not apply
			}
			return fmt.Errorf("%w, but it has a %s: %s", failed, kind.name, remedy(kind.name))
		}
	}
	return failed
}

// mutationCmd is the common part of the commands that change a counter, a collection or an expiry.
type mutationCmd struct {
	base.ClusterFlags
	base.OutputFlags
	itemFlags

	W       string      `placeholder:"W" help:"Write quorum: a number, one, quorum, all, each_quorum or local_quorum."`
	Sync    *bool       `negatable:"" help:"Wait for fsync before acknowledging. --no-sync does not wait."`
	WriteID string      `placeholder:"ID" help:"ID that makes this write safe to retry: a version 7 UUID."`
	Key     base.KeyArg `arg:"" help:"The key, as BUCKET/KEY."`
}

// runMutation connects to the cluster and runs the callback. It passes the client, the key, and the write
// options from the flags.
func (c *mutationCmd) runMutation(ctx context.Context, change func(*client.Client, kv.Key, client.Write) error) error {
	w, err := writeFlags{requestFlags: requestFlags{N: c.N, Timeout: c.Timeout}, W: c.W, Sync: c.Sync, WriteID: c.WriteID}.writeOptions()
	if err != nil {
		return err
	}
	return c.WithClient(ctx, func(cl *client.Client) error { return change(cl, kv.Key(c.Key), w) })
}

// changeCmd is the common part of the commands that change a counter or a collection without deleting it.
type changeCmd struct {
	mutationCmd

	TTL *time.Duration `name:"ttl" placeholder:"TIME" help:"Expire the whole key this long after the change, such as 30m or 7d."`
}

// runChange is [mutationCmd.runMutation] with the TTL among the write options.
func (c *changeCmd) runChange(ctx context.Context, change func(*client.Client, kv.Key, client.Write) error) error {
	if c.TTL != nil && *c.TTL < time.Second {
		return base.Usagef("invalid --ttl %v: use at least one second, or omit it to keep the key's expiry", *c.TTL)
	}
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		write.TTL = valueOrZero(c.TTL)
		return change(cl, key, write)
	})
}

// printChanged prints the result of a change to a collection. If err is not nil, it returns err instead.
func (c *mutationCmd) printChanged(env *base.Env, done client.Changed, err error) error {
	if err != nil {
		return err
	}
	out := struct {
		Added   int                      `json:"added"`
		Removed int                      `json:"removed"`
		Values  map[string]client.Number `json:"values,omitempty"`
	}{done.Added, done.Removed, map[string]client.Number{}}
	for name, n := range done.Values {
		out.Values[jsontext.Name(name).JSON()] = n
	}
	return c.Print(env.Stdout, out, func(p *base.Page) {
		for _, n := range done.Values { // at most one iteration: a command increments at most one item
			p.Linef("%v", n)
			return
		}
		p.Linef("%d added, %d removed", done.Added, done.Removed)
	})
}

// printRemoved prints how many items a delete removed. If err is not nil, it returns err instead.
func (c *mutationCmd) printRemoved(env *base.Env, removed int, err error) error {
	if err != nil {
		return err
	}
	return c.Print(env.Stdout, map[string]int{"removed": removed}, func(p *base.Page) { p.Linef("%d removed", removed) })
}

// spanFlags select a range of items in a collection.
type spanFlags struct {
	After base.RawText `placeholder:"CURSOR" help:"Continue after this name, or at the cursor that --limit has printed."`
	Limit int          `placeholder:"N" help:"Maximum number of items."`
}

func (c spanFlags) toSpan() client.Span { return client.Span{After: string(c.After), Limit: c.Limit} }

func toStrings(args []base.RawText) []string {
	all := make([]string, len(args))
	for i, a := range args {
		all[i] = string(a)
	}
	return all
}

// parsePairs parses arguments of the form NAME=VALUE, and rejects duplicate names.
func parsePairs[V any](args []base.RawText, example string, value func(string) (V, error)) (map[string]V, error) {
	all := make(map[string]V, len(args))
	for _, a := range args {
		name, text, found := bytes.Cut(a, []byte("="))
		v, err := value(string(text))
		if _, twice := all[string(name)]; !found || err != nil || twice {
			return nil, base.Usagef("invalid argument %q: use NAME=VALUE, such as %s, and give each name only once", a, example)
		}
		all[string(name)] = v
	}
	return all, nil
}

func parseScore(text string) (float64, error) {
	score, err := strconv.ParseFloat(text, 64)
	if math.IsNaN(score) || math.IsInf(score, 0) {
		err = kv.ErrNotNumber
	}
	return score, err
}

// CounterCmd implements starling counter.
type CounterCmd struct {
	Get    counterGetCmd    `cmd:"" help:"Print the counter's value."`
	Add    counterAddCmd    `cmd:"" help:"Add to the counter."`
	Set    counterSetCmd    `cmd:"" help:"Set the counter's value."`
	Delete counterDeleteCmd `cmd:"" help:"Delete the counter."`
}

// Help returns the long description that --help prints for the command.
func (*CounterCmd) Help() string {
	return `Concurrent increments are all counted.

Examples:
  starling counter add site/visits 5
  starling counter add site/visits -0.5
  starling counter get site/visits`
}

func printNumber(p base.OutputFlags, env *base.Env, n client.Number, err error) error {
	if err != nil {
		return err
	}
	return p.Print(env.Stdout, map[string]client.Number{"value": n}, func(p *base.Page) { p.Linef("%v", n) })
}

type counterGetCmd struct{ queryCmd }

// Run prints the counter's value.
func (c *counterGetCmd) Run(ctx context.Context, env *base.Env) error {
	return c.WithClient(ctx, func(cl *client.Client) error {
		n, err := cl.Counter(kv.Key(c.Key)).Get(ctx, c.readOptions())
		return printNumber(c.queryCmd.OutputFlags, env, n, err)
	})
}

type counterAddCmd struct {
	changeCmd

	Amount string `arg:"" optional:"" default:"1" help:"The amount to add."`
}

// Run increments the counter.
func (c *counterAddCmd) Run(ctx context.Context, env *base.Env) error {
	by, err := parseNumber(c.Amount)
	if err != nil {
		return err
	}
	return c.runChange(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		n, err := cl.Counter(key).AddNumber(ctx, by, write)
		return printNumber(c.mutationCmd.OutputFlags, env, n, err)
	})
}

func parseNumber(text string) (client.Number, error) {
	n, err := kv.ParseNumber(text)
	if err != nil {
		return n, base.Usagef("invalid number %q: use a form such as 5 or 0.5 (%w)", text, err)
	}
	return n, nil
}

type counterSetCmd struct {
	changeCmd

	Value string `arg:"" help:"The new value."`
}

// Run sets the counter.
func (c *counterSetCmd) Run(ctx context.Context, env *base.Env) error {
	to, err := parseNumber(c.Value)
	if err != nil {
		return err
	}
	return c.runChange(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		return printNumber(c.mutationCmd.OutputFlags, env, to, cl.Counter(key).Set(ctx, to, write))
	})
}

type counterDeleteCmd struct{ mutationCmd }

// Run deletes the counter.
func (c *counterDeleteCmd) Run(ctx context.Context, env *base.Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		removed := 0
		there, err := cl.Counter(key).Delete(ctx, write)
		if there {
			removed = 1
		}
		return c.printRemoved(env, removed, err)
	})
}

// SetCmd implements starling set.
type SetCmd struct {
	Add    setAddCmd    `cmd:"" help:"Add items."`
	Remove setRemoveCmd `cmd:"" help:"Remove items."`
	List   setListCmd   `cmd:"" help:"List the items."`
	Count  setCountCmd  `cmd:"" help:"Print the number of items."`
	Delete setDeleteCmd `cmd:"" help:"Remove all items."`
}

// Help returns the long description that --help prints for the command.
func (*SetCmd) Help() string {
	return `Concurrent changes are merged. A member stays if one client adds it while another removes it.

Examples:
  starling set add carts/ann milk tea --ttl 30d
  starling set remove carts/ann tea
  starling set list carts/ann --limit 100`
}

type setAddCmd struct {
	changeCmd

	Item []base.RawText `arg:"" help:"The items."`
}

// Run adds members to the set.
func (c *setAddCmd) Run(ctx context.Context, env *base.Env) error {
	return c.runChange(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.Set(key).Change(ctx, toStrings(c.Item), nil, write)
		return c.printChanged(env, done, err)
	})
}

type setRemoveCmd struct {
	changeCmd

	Item []base.RawText `arg:"" help:"The items."`
}

// Run removes members from the set.
func (c *setRemoveCmd) Run(ctx context.Context, env *base.Env) error {
	return c.runChange(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.Set(key).Change(ctx, nil, toStrings(c.Item), write)
		return c.printChanged(env, done, err)
	})
}

type setListCmd struct {
	queryCmd
	spanFlags
}

// Run lists the members of the set.
func (c *setListCmd) Run(ctx context.Context, env *base.Env) error {
	return c.WithClient(ctx, func(cl *client.Client) error {
		set := cl.Set(kv.Key(c.Key))
		return pagePrinter[string]{
			OutputFlags: c.OutputFlags,
			loadPage:    func(s client.Span) (client.Page[string], error) { return set.ItemsPage(ctx, s, c.readOptions()) },
			formatLine:  base.Printable,
			toJSON:      func(item string) any { return jsontext.Text(item) },
		}.printRange(env, c.toSpan())
	})
}

type setCountCmd struct{ queryCmd }

// Run prints the number of members of the set.
func (c *setCountCmd) Run(ctx context.Context, env *base.Env) error {
	return c.printCount(ctx, env, func(cl *client.Client) (int, error) { return cl.Set(kv.Key(c.Key)).Count(ctx, c.readOptions()) })
}

type setDeleteCmd struct{ mutationCmd }

// Run removes the set.
func (c *setDeleteCmd) Run(ctx context.Context, env *base.Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		removed, err := cl.Set(key).Delete(ctx, write)
		return c.printRemoved(env, removed, err)
	})
}

// HashCmd implements starling hash.
type HashCmd struct {
	Set    hashSetCmd    `cmd:"" help:"Set fields."`
	Add    hashAddCmd    `cmd:"" help:"Add to a numeric field."`
	Remove hashRemoveCmd `cmd:"" help:"Remove fields."`
	Get    hashGetCmd    `cmd:"" help:"Print the value of a field."`
	List   hashListCmd   `cmd:"" help:"List the fields."`
	Count  hashCountCmd  `cmd:"" help:"Print the number of fields."`
	Delete hashDeleteCmd `cmd:"" help:"Remove all fields."`
}

// Help returns the long description that --help prints for the command.
func (*HashCmd) Help() string {
	return `Changes to different fields never conflict. If one field is set concurrently, the last write wins.

Examples:
  starling hash set users/7 name=Ann mail=ann@example.com
  starling hash add users/7 logins 1
  starling hash get users/7 name`
}

type hashSetCmd struct {
	changeCmd

	Field []base.RawText `arg:"" help:"The fields, each as NAME=VALUE."`
}

// Run sets fields of the hash.
func (c *hashSetCmd) Run(ctx context.Context, env *base.Env) error {
	fields, err := parsePairs(c.Field, "name=Ann", func(v string) (string, error) { return v, nil })
	if err != nil {
		return err
	}
	return c.runChange(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.Hash(key).Change(ctx, client.HashChange{Set: fields}, write)
		return c.printChanged(env, done, err)
	})
}

type hashAddCmd struct {
	changeCmd

	Field  base.RawText `arg:"" help:"The field."`
	Amount string       `arg:"" optional:"" default:"1" help:"The amount to add."`
}

// Run increments a numeric field of the hash.
func (c *hashAddCmd) Run(ctx context.Context, env *base.Env) error {
	by, err := parseNumber(c.Amount)
	if err != nil {
		return err
	}
	return c.runChange(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		change := client.HashChange{Add: map[string]client.Number{string(c.Field): by}}
		done, err := cl.Hash(key).Change(ctx, change, write)
		return c.printChanged(env, done, err)
	})
}

type hashRemoveCmd struct {
	changeCmd

	Field []base.RawText `arg:"" help:"The fields."`
}

// Run removes fields from the hash.
func (c *hashRemoveCmd) Run(ctx context.Context, env *base.Env) error {
	return c.runChange(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.Hash(key).Change(ctx, client.HashChange{Remove: toStrings(c.Field)}, write)
		return c.printChanged(env, done, err)
	})
}

type hashGetCmd struct {
	queryCmd

	Field base.RawText `arg:"" help:"The field."`
}

// Run prints the raw value of a field.
func (c *hashGetCmd) Run(ctx context.Context, env *base.Env) error {
	return c.WithClient(ctx, func(cl *client.Client) error {
		value, err := cl.Hash(kv.Key(c.Key)).Get(ctx, string(c.Field), c.readOptions())
		if err != nil {
			return err
		}
		if c.IsJSON() {
			return c.Print(env.Stdout, map[string]jsontext.Text{"value": jsontext.Text(value)}, nil)
		}
		return base.WriteValue(env, []byte(value))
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

// Run lists the fields of the hash.
func (c *hashListCmd) Run(ctx context.Context, env *base.Env) error {
	return c.WithClient(ctx, func(cl *client.Client) error {
		hash := cl.Hash(kv.Key(c.Key))
		return pagePrinter[client.Field]{
			OutputFlags: c.OutputFlags,
			loadPage:    func(s client.Span) (client.Page[client.Field], error) { return hash.ItemsPage(ctx, s, c.readOptions()) },
			formatLine:  func(f client.Field) string { return printableFieldName(f.Name) + "=" + base.Printable(f.Value) },
			toJSON:      func(f client.Field) any { return fieldJSON{jsontext.Text(f.Name), jsontext.Text(f.Value)} },
		}.printRange(env, c.toSpan())
	})
}

// printableFieldName returns a field name as printed in NAME=VALUE. A name that contains an equals sign is
// percent-encoded.
func printableFieldName(name string) string {
	if strings.Contains(name, "=") {
		return client.Escape(name)
	}
	return base.Printable(name)
}

type hashCountCmd struct{ queryCmd }

// Run prints the number of fields.
func (c *hashCountCmd) Run(ctx context.Context, env *base.Env) error {
	return c.printCount(ctx, env, func(cl *client.Client) (int, error) { return cl.Hash(kv.Key(c.Key)).Count(ctx, c.readOptions()) })
}

type hashDeleteCmd struct{ mutationCmd }

// Run removes the hash.
func (c *hashDeleteCmd) Run(ctx context.Context, env *base.Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		removed, err := cl.Hash(key).Delete(ctx, write)
		return c.printRemoved(env, removed, err)
	})
}

// ZSetCmd implements starling zset.
type ZSetCmd struct {
	Set    zsetSetCmd    `cmd:"" help:"Set scores."`
	Add    zsetAddCmd    `cmd:"" help:"Add to the score of an item."`
	Remove zsetRemoveCmd `cmd:"" help:"Remove items."`
	List   zsetListCmd   `cmd:"" help:"List the items by score or by name."`
	Count  zsetCountCmd  `cmd:"" help:"Print the number of items."`
	Delete zsetDeleteCmd `cmd:"" help:"Remove all items."`
}

// Help returns the long description that --help prints for the command.
func (*ZSetCmd) Help() string {
	return `A sorted set holds items with scores. Concurrent increments of a score are all counted.

Examples:
  starling zset set games/top ann=12.5 bob=3
  starling zset add games/top bob 1
  starling zset list games/top --highest --limit 10`
}

type zsetSetCmd struct {
	changeCmd

	Item []base.RawText `arg:"" help:"The items, each as ITEM=SCORE."`
}

// Run sets the scores of members of the sorted set.
func (c *zsetSetCmd) Run(ctx context.Context, env *base.Env) error {
	scores, err := parsePairs(c.Item, "ann=12.5", parseScore)
	if err != nil {
		return err
	}
	return c.runChange(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.ZSet(key).Change(ctx, client.ZSetChange{Set: scores}, write)
		return c.printChanged(env, done, err)
	})
}

type zsetAddCmd struct {
	changeCmd

	Item   base.RawText `arg:"" help:"The item."`
	Amount float64      `arg:"" optional:"" default:"1" help:"The amount to add."`
}

// Run increments the score of a member of the sorted set.
func (c *zsetAddCmd) Run(ctx context.Context, env *base.Env) error {
	return c.runChange(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.ZSet(key).Change(ctx, client.ZSetChange{Add: map[string]float64{string(c.Item): c.Amount}}, write)
		return c.printChanged(env, done, err)
	})
}

type zsetRemoveCmd struct {
	changeCmd

	Item []base.RawText `arg:"" help:"The items."`
}

// Run removes members from the sorted set.
func (c *zsetRemoveCmd) Run(ctx context.Context, env *base.Env) error {
	return c.runChange(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		done, err := cl.ZSet(key).Change(ctx, client.ZSetChange{Remove: toStrings(c.Item)}, write)
		return c.printChanged(env, done, err)
	})
}

type zsetListCmd struct {
	queryCmd
	spanFlags

	By      string  `enum:"score,name" default:"score" help:"Sort by score or by name."`
	Highest bool    `help:"List the highest scores first."`
	From    float64 `placeholder:"SCORE" default:"-inf" help:"Minimum score."`
	To      float64 `placeholder:"SCORE" default:"+inf" help:"Maximum score."`
}

type scoreJSON struct {
	Item  jsontext.Text `json:"item"`
	Score float64       `json:"score"`
}

// Run lists the members of the sorted set.
func (c *zsetListCmd) Run(ctx context.Context, env *base.Env) error {
	byName, bounded := c.By == "name", c.Highest || !math.IsInf(c.From, 0) || !math.IsInf(c.To, 0)
	if byName && bounded {
		return base.Usagef("--highest, --from and --to work only with --by score")
	}
	if !byName && c.After != nil && !bytes.Contains(c.After, []byte("/")) {
		return base.Usagef("by score, --after takes SCORE/ITEM, such as 12.5/ann: to continue after a name, add --by name")
	}
	return c.WithClient(ctx, func(cl *client.Client) error {
		set := cl.ZSet(kv.Key(c.Key))
		return pagePrinter[client.Scored]{
			OutputFlags: c.OutputFlags,
			loadPage: func(s client.Span) (client.Page[client.Scored], error) {
				if byName {
					return set.ItemsPage(ctx, s, c.readOptions())
				}
				scores := client.Scores{From: &c.From, To: &c.To, Highest: c.Highest, After: s.After, Limit: s.Limit}
				return set.ByScorePage(ctx, scores, c.readOptions())
			},
			formatLine: func(s client.Scored) string {
				return base.Printable(s.Item) + "=" + strconv.FormatFloat(s.Score, 'f', -1, 64)
			},
			toJSON: func(s client.Scored) any { return scoreJSON{jsontext.Text(s.Item), s.Score} },
		}.printRange(env, c.toSpan())
	})
}

type zsetCountCmd struct{ queryCmd }

// Run prints the number of members of the sorted set.
func (c *zsetCountCmd) Run(ctx context.Context, env *base.Env) error {
	return c.printCount(ctx, env, func(cl *client.Client) (int, error) { return cl.ZSet(kv.Key(c.Key)).Count(ctx, c.readOptions()) })
}

type zsetDeleteCmd struct{ mutationCmd }

// Run deletes the sorted set.
func (c *zsetDeleteCmd) Run(ctx context.Context, env *base.Env) error {
	return c.runMutation(ctx, func(cl *client.Client, key kv.Key, write client.Write) error {
		removed, err := cl.ZSet(key).Delete(ctx, write)
		return c.printRemoved(env, removed, err)
	})
}
