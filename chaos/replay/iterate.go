package replay

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
)

// iterate runs an iterator such as HSCAN to its end. An iteration is not a snapshot. It must return the items that exist
// throughout, and none that are missing throughout. That is the same as one independent read of each possible item, so
// iterate returns such reads. It returns none if a page fails.
func (c *Client) iterate(ctx context.Context, keys Keys, cmd command) (reads []*operation) {
	names, lookup, width := allMembers, []string{"SISMEMBER", cmd.args[1]}, 1
	switch cmd.name {
	case "SSCAN":
	case "HSCAN":
		lookup[0], width = "HGET", 2
	case "ZSCAN":
		lookup[0], width = "ZSCORE", 2
	default:
		names, lookup = keys.Names, []string{"EXISTS"}
	}
	readPages := c.scanPages
	if cmd.route != nil {
		readPages = c.listPages
	}
	begin := time.Now()
	found, ok := readPages(ctx, keys, cmd)
	end := time.Now()
	if !ok {
		return nil
	}
	replies := map[string]linear.Reply{}
	for _, name := range names {
		if replies[name] = (linear.Reply{}); width == 1 {
			replies[name] = linear.Reply{Kind: linear.Integer, Text: "0"}
		}
	}
	for item := range slices.Chunk(found, width) {
		if replies[item[0]] = (linear.Reply{Kind: linear.Integer, Text: "1"}); len(item) == 2 {
			replies[item[0]] = linear.Reply{Kind: linear.Bulk, Text: item[1]}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(replies)) {
		model := append(slices.Clip(lookup), name)
		read := command{name: cmd.name, args: append([]string{cmd.name, "implies"}, model...), model: model, readOnly: true}
		reads = append(reads, &operation{
			commands: []command{read}, replies: []linear.Reply{replies[name]}, outcome: linear.OK, node: c.Node, begin: begin, end: end,
		})
	}
	return reads
}

// maxPages ends an iteration that makes no progress.
const maxPages = 100

func (c *Client) scanPages(ctx context.Context, keys Keys, cmd command) (found []string, ok bool) {
	cursor := slices.Index(cmd.args, "0")
	for range maxPages {
		o := c.sendCommand(ctx, keys, cmd)
		if o.outcome != linear.OK || len(o.replies[0].Elements) != 2 {
			break
		}
		page := o.replies[0].Flatten()
		if cmd.args[cursor], found = page[0], append(found, page[1:]...); page[0] == "0" {
			return found, true
		}
	}
	return nil, false
}

func (c *Client) listPages(ctx context.Context, _ Keys, cmd command) (found []string, ok bool) {
	after := ""
	for range maxPages {
		var page response
		status, _, body, err := c.roundTrip(ctx, http.MethodGet, cmd.args[1]+after)
		if err != nil || status != http.StatusOK || json.Unmarshal(body, &page) != nil {
			break
		}
		if after, found = "&after="+url.PathEscape(page.Next), append(found, page.Keys...); page.Next == "" {
			return found, true
		}
	}
	return nil, false
}
