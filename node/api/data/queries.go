package data

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// This file handles the requests that read counters, sets, hashes, sorted sets and expiry times.

// itemSelection holds the query parameters that select items of a set, hash or sorted set.
type itemSelection struct {
	names   []string // if not empty, return only the members or fields with these names
	after   *string
	limit   int
	byScore bool
	count   bool // return the number of items instead of the items

	hasScoreParams bool // the query has one of the sorted set parameters "from", "to" and "order"
	from           *float64
	to             *float64
	reverse        bool
}

// itemSelection returns the query parameters that select members or fields of a collection. It allocates the
// struct on first use, because most requests have no such parameters.
func (p *keyParams) itemSelection() *itemSelection {
	if p.selection == nil {
		p.selection = new(itemSelection)
	}
	return p.selection
}

var (
	pageParams = []parse.Param[keyParams]{
		{Name: paramAfter, Set: func(p *keyParams, v string) error {
			p.itemSelection().after = &v
			return nil
		}},
		{Name: paramLimit, Set: func(p *keyParams, v string) (err error) { p.itemSelection().limit, err = parseLimit(v); return err }},
	}
	itemParam = parse.Param[keyParams]{Name: "item", Repeatable: true, Set: func(p *keyParams, v string) error {
		p.itemSelection().names = append(p.itemSelection().names, v)
		return nil
	}}
	fieldParam = parse.Param[keyParams]{Name: "field", Repeatable: true, Set: itemParam.Set}

	setParams  = slices.Concat(commonParams, pageParams, []parse.Param[keyParams]{itemParam, countParam})
	hashParams = slices.Concat(commonParams, pageParams, []parse.Param[keyParams]{fieldParam, countParam})
	zsetParams = slices.Concat(setParams, []parse.Param[keyParams]{
		{Name: "by", Set: func(p *keyParams, v string) error {
			if p.itemSelection().byScore = v == "score"; v != "score" && v != "name" {
				return fmt.Errorf("%q: use name or score", v)
			}
			return nil
		}},
		{Name: paramFrom, Set: func(p *keyParams, v string) (err error) {
			p.itemSelection().from, err = p.itemSelection().parseScoreBound(v)
			return err
		}},
		{Name: "to", Set: func(p *keyParams, v string) (err error) {
			p.itemSelection().to, err = p.itemSelection().parseScoreBound(v)
			return err
		}},
		{Name: "order", Set: func(p *keyParams, v string) (err error) {
			p.itemSelection().hasScoreParams = true
			p.itemSelection().reverse, err = parseOrder(v)
			return err
		}},
	})
)

func parseOrder(v string) (reverse bool, err error) {
	if reverse = v == "desc"; !reverse && v != "asc" {
		return false, fmt.Errorf("%q: use asc or desc", v)
	}
	return reverse, nil
}

func parseLimit(v string) (int, error) {
	n, err := strconv.Atoi(v)
	if err != nil || n < 1 || n > coordinator.MaxRange {
		return 0, fmt.Errorf("%q: use 1 to %d items; for more, pass the response's \"next\" as the parameter after", v, coordinator.MaxRange)
	}
	return n, nil
}

func (s *itemSelection) parseScoreBound(v string) (*float64, error) {
	s.hasScoreParams = true
	score, err := strconv.ParseFloat(v, 64)
	if err != nil || math.IsNaN(score) {
		return nil, fmt.Errorf("%q: use a score, such as 10 or 0.5", v)
	}
	return &score, nil
}

func (s *itemSelection) validate() error {
	switch {
	case len(s.names) > 0 && (s.after != nil || s.limit != 0 || s.byScore || s.hasScoreParams):
		return httpd.BadRequest("item and field cannot be combined with a range: remove after, limit, by, from, to and order")
	case s.hasScoreParams && !s.byScore:
		return httpd.BadRequest("from, to and order apply only to scores: add by=score")
	}
	return nil
}

// queryItems reads the value of the key itself. Unless kind is 0, it also reads the requested members or
// fields of the key's set, hash or sorted set, depending on kind.
func (s *Service) queryItems(x *httpd.Exchange, c *call, kind kv.ItemKind) (coordinator.QueryResult, error) {
	selection := c.params.itemSelection()
	l := coordinator.Query{Options: c.params.Options, Key: c.key, NoValues: x.IsHead(), Memory: x}
	switch {
	case kind == 0:
	case len(selection.names) > 0:
		for _, n := range selection.names {
			l.Items = append(l.Items, coordinator.Item{Kind: kind, Name: kv.StoredName(n)})
		}
	default:
		r := coordinator.Range{Kind: kind, Limit: coordinator.MaxRange}
		if selection.limit != 0 {
			r.Limit = selection.limit
		}
		if selection.after != nil {
			r.From = storedCursor(*selection.after) + "\x00" // the smallest name that sorts after the cursor
		}
		l.Ranges = []coordinator.Range{r}
	}
	if err := c.awaitAdmission(x); err != nil {
		return coordinator.QueryResult{}, err
	}
	defer x.Leave()
	l.PrecedesWrite = c.isDelete
	result, err := s.KV.Query(c.ctx, l)
	// Stored item names are truncated to kv.MaxItemBytes, so take the rest of each long name from the
	// client's request.
	for i := range result.Items {
		if result.Items[i].NameTail = ""; i < len(selection.names) && len(selection.names[i]) > kv.MaxItemBytes {
			result.Items[i].NameTail = selection.names[i][kv.MaxItemBytes:]
		}
	}
	expiry := result.KeyExpiry
	if len(l.Items)+len(l.Ranges) == 0 && result.Own.Exists { // a counter
		expiry = result.Expiry
	}
	if err == nil && expiry != 0 {
		x.AddHeader(schema.HeaderExpires, time.UnixMilli(WallExpiry(s.Clock, expiry)).UTC().Format(timeMillis))
	}
	return result, err
}

// storedCursor converts the query parameter "after" to the stored form of an item name, in which long names
// are shortened. The client may pass a full name, or the field "next" of the previous page. That field is
// already in the stored form, because a full name may not fit into a URL.
func storedCursor(after string) string {
	if len(after) == kv.LongNameBytes {
		return after
	}
	return kv.StoredName(after)
}

func fullName(item *coordinator.Entry) string { return kv.FullName(item.Name, item.NameTail) }

// newItemQueryCall parses and validates a request that reads a set, hash or sorted set.
func (s *Service) newItemQueryCall(x *httpd.Exchange, known []parse.Param[keyParams]) (call, error) {
	c, err := s.newTypeCall(x, known)
	if err != nil {
		return c, err
	}
	for _, n := range c.params.itemSelection().names {
		if err := (kv.Key{Bucket: c.key.Bucket, Name: c.key.Name, Kind: kv.ItemSet, Item: kv.StoredName(n)}).Validate(); err != nil {
			return c, httpd.BadRequest(err.Error())
		}
	}
	return c, c.params.itemSelection().validate()
}

// readCounter returns the value of the counter, or 0 if the key has no value.
func (s *Service) readCounter(x *httpd.Exchange, c *call) (n kv.Number, err error) {
	result, err := s.queryItems(x, c, 0)
	if err != nil || !result.Own.Exists {
		return n, err
	}
	if n, err = kv.ParseNumber(string(result.Own.Data)); err != nil {
		return n, &kv.Error{Code: kv.CodeNotNumber, Message: "the key's value is not a number: read or delete it under /kv/"}
	}
	return n, nil
}

// getCounter handles GET /counter/{bucket}/{key}.
func (s *Service) getCounter(x *httpd.Exchange) error {
	c, err := s.newTypeCall(x, typeParams)
	if err != nil {
		return err
	}
	n, err := s.readCounter(x, &c)
	if err != nil {
		return err
	}
	return respondItems(x, counterJSON{n})
}

// existingItems returns the members or fields in a query result, without those that do not exist. It also
// returns the cursor for the next page, if there is one.
func existingItems(result coordinator.QueryResult) (items []coordinator.Entry, next jsontext.Text) {
	if len(result.Pages) == 0 {
		return slices.DeleteFunc(result.Items, func(i coordinator.Entry) bool { return !i.Exists }), ""
	}
	page := result.Pages[0]
	if page.Next != "" && len(page.Items) > 0 {
		return page.Items, jsontext.Text(page.Items[len(page.Items)-1].Name)
	}
	// An empty page may end among removed items. It then continues at the smallest name that sorts after the last of them.
	return page.Items, jsontext.Text(strings.TrimSuffix(page.Next, "\x00"))
}

// itemsJSON is one page of the items of a set, hash or sorted set.
type itemsJSON struct {
	Items any           `json:"items"`
	Next  jsontext.Text `json:"next,omitempty"` // cursor to pass as the query parameter "after" to get the next page
}

// getSet handles GET /set/{bucket}/{key}.
func (s *Service) getSet(x *httpd.Exchange) error {
	c, err := s.newItemQueryCall(x, setParams)
	if err != nil {
		return err
	}
	if c.params.itemSelection().count {
		return s.countItems(x, &c, kv.ItemSet)
	}
	result, err := s.queryItems(x, &c, kv.ItemSet)
	if err != nil {
		return err
	}
	items, next := existingItems(result)
	names := make([]jsontext.Text, len(items))
	for i := range items {
		names[i] = jsontext.Text(fullName(&items[i]))
	}
	return respondItems(x, itemsJSON{names, next})
}

// getHash handles GET /hash/{bucket}/{key}.
func (s *Service) getHash(x *httpd.Exchange) error {
	c, err := s.newItemQueryCall(x, hashParams)
	if err != nil {
		return err
	}
	if c.params.itemSelection().count {
		return s.countItems(x, &c, kv.ItemHash)
	}
	result, err := s.queryItems(x, &c, kv.ItemHash)
	if err != nil {
		return err
	}
	items, next := existingItems(result)
	fields := make(map[string]jsontext.Text, len(items))
	for i := range items {
		fields[jsontext.Name(fullName(&items[i])).JSON()] = jsontext.Text(items[i].Data)
	}
	return respondItems(x, itemsJSON{fields, next})
}

// memberJSON is a member of a sorted set with its score.
type memberJSON struct {
	Item  jsontext.Text `json:"item"`
	Score kv.Number     `json:"score"`
}

// getZSet handles GET /zset/{bucket}/{key}.
func (s *Service) getZSet(x *httpd.Exchange) error {
	c, err := s.newItemQueryCall(x, zsetParams)
	if err != nil {
		return err
	}
	if c.params.itemSelection().count {
		return s.countItems(x, &c, kv.ItemZSet)
	}
	if c.params.itemSelection().byScore {
		return s.getByScore(x, &c)
	}
	result, err := s.queryItems(x, &c, kv.ItemZSet)
	if err != nil {
		return err
	}
	items, next := existingItems(result)
	members := make([]memberJSON, len(items))
	for i := range items {
		score, err := kv.ParseNumber(string(items[i].Data))
		if err != nil {
			return fmt.Errorf("the score of %q: %w", items[i].Name, err)
		}
		members[i] = memberJSON{jsontext.Text(fullName(&items[i])), score}
	}
	return respondItems(x, itemsJSON{members, next})
}

func (s *Service) getByScore(x *httpd.Exchange, c *call) error {
	selection := c.params.itemSelection()
	q := coordinator.ScoreQuery{
		Options: c.params.Options, Key: c.key,
		Scores: kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: selection.reverse, Limit: coordinator.MaxRange},
	}
	if selection.from != nil {
		q.From = *selection.from
	}
	if selection.to != nil {
		q.To = *selection.to
	}
	if selection.limit != 0 {
		q.Limit = selection.limit
	}
	if selection.after != nil {
		var err error
		if q.After, err = parseScoreCursor(*selection.after); err != nil {
			return httpd.BadRequest("parameter after: " + err.Error())
		}
	}
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer x.Leave()
	found, more, err := s.KV.ByScore(c.ctx, q)
	if err != nil {
		return err
	}
	members := make([]memberJSON, len(found))
	for i, m := range found {
		members[i] = memberJSON{jsontext.Text(kv.FullName(m.Name, m.NameTail)), m.Score}
	}
	out := itemsJSON{Items: members}
	if more {
		last := found[len(found)-1]
		out.Next = jsontext.Text(strconv.FormatFloat(last.Score.Float(), 'g', -1, 64) + "/" + last.Name)
	}
	return respondItems(x, out)
}

// parseScoreCursor parses the cursor "score/name" of a read by score, as given in the field "next" of the
// previous page.
func parseScoreCursor(v string) (*kv.Place, error) {
	score, name, found := strings.Cut(v, "/")
	at, err := strconv.ParseFloat(score, 64)
	if !found || err != nil || math.IsNaN(at) {
		return nil, errors.New("with by=score, use the \"next\" of the previous page, such as 12.5/ann")
	}
	return &kv.Place{Score: at, Name: storedCursor(name)}, nil
}

// getExpiry handles GET /expire/{bucket}/{key}.
func (s *Service) getExpiry(x *httpd.Exchange) error {
	c, err := s.newTypeCall(x, typeParams)
	if err != nil {
		return err
	}
	l := coordinator.Query{Options: c.params.Options, Key: c.key, NoValues: true}
	for _, kind := range kv.CollectionKinds() {
		l.Ranges = append(l.Ranges, coordinator.Range{Kind: kind, Limit: 1})
	}
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer x.Leave()
	result, err := s.KV.Query(c.ctx, l)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(result.Pages, func(p coordinator.EntryPage) bool { return len(p.Items) > 0 }) {
		result.Expiry = result.KeyExpiry
	} else if !result.Own.Exists {
		return &kv.Error{Code: kv.CodeNotFound, Message: "the key does not exist"}
	}
	return respondItems(x, expiresJSON(WallExpiry(s.Clock, result.Expiry)))
}

// countParam is the query parameter that asks for the number of items instead of the items.
var countParam = parse.Param[keyParams]{Name: "count", Set: func(p *keyParams, v string) (err error) {
	p.itemSelection().count, err = parse.Bool(v)
	return err
}}

// countJSON is the response to a read with count=true.
type countJSON struct {
	Count uint64 `json:"count"`
}

// countItems responds with the number of items in the key's set, hash or sorted set.
func (s *Service) countItems(x *httpd.Exchange, c *call, kind kv.ItemKind) error {
	if selection := c.params.itemSelection(); len(selection.names) > 0 || selection.after != nil || selection.limit != 0 || selection.byScore {
		return httpd.BadRequest("count=true counts all items: remove the parameters that select items")
	}
	if err := c.awaitAdmission(x); err != nil {
		return err
	}
	defer x.Leave()
	n, err := s.KV.Count(c.ctx, c.params.Options, c.key, kind)
	if err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, countJSON{n})
	return nil
}
