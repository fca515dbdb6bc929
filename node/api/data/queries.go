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
	"github.com/starling-kv/starling/internal/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// This file answers reads of counters, sets, hashes and sorted sets.

// span says which items a read asks for.
type span struct {
	names   []string // these alone
	after   *string
	limit   int
	byScore bool
	count   bool // no items, but their number

	scores  bool // one of the following is given
	from    *float64
	to      *float64
	reverse bool
}

// of returns the span of the parameters, which few requests have.
func (p *keyParams) of() *span {
	if p.span == nil {
		p.span = new(span)
	}
	return p.span
}

var (
	pageParams = []parse.Param[keyParams]{
		{Name: paramAfter, Set: func(p *keyParams, v string) error {
			p.of().after = &v
			return nil
		}},
		{Name: paramLimit, Set: func(p *keyParams, v string) (err error) { p.of().limit, err = parseLimit(v); return err }},
	}
	itemParam = parse.Param[keyParams]{Name: "item", Set: func(p *keyParams, v string) error {
		p.of().names = append(p.of().names, v)
		return nil
	}}
	fieldParam = parse.Param[keyParams]{Name: "field", Set: itemParam.Set}

	setParams  = slices.Concat(commonParams, pageParams, []parse.Param[keyParams]{itemParam, countParam})
	hashParams = slices.Concat(commonParams, pageParams, []parse.Param[keyParams]{fieldParam, countParam})
	zsetParams = slices.Concat(setParams, []parse.Param[keyParams]{
		{Name: "by", Set: func(p *keyParams, v string) error {
			if p.of().byScore = v == "score"; v != "score" && v != "name" {
				return fmt.Errorf("%q: use name or score", v)
			}
			return nil
		}},
		{Name: paramFrom, Set: func(p *keyParams, v string) (err error) { p.of().from, err = p.of().score(v); return err }},
		{Name: "to", Set: func(p *keyParams, v string) (err error) { p.of().to, err = p.of().score(v); return err }},
		{Name: "order", Set: func(p *keyParams, v string) error {
			p.of().scores, p.of().reverse = true, v == "desc"
			if v != "desc" && v != "asc" {
				return fmt.Errorf("%q: use asc or desc", v)
			}
			return nil
		}},
	})
)

func parseLimit(v string) (int, error) {
	n, err := strconv.Atoi(v)
	if err != nil || n < 1 || n > coordinator.MaxRange {
		return 0, fmt.Errorf("%q: use 1 to %d items; for more, send next of the answer as after", v, coordinator.MaxRange)
	}
	return n, nil
}

func (s *span) score(v string) (*float64, error) {
	s.scores = true
	score, err := strconv.ParseFloat(v, 64)
	if err != nil || math.IsNaN(score) {
		return nil, fmt.Errorf("%q: use a score, such as 10 or 0.5", v)
	}
	return &score, nil
}

func (s *span) check() error {
	switch {
	case len(s.names) > 0 && (s.after != nil || s.limit != 0 || s.byScore || s.scores):
		return httpd.BadRequest("item and field look up what they name: leave out the parameters of ranges")
	case s.scores && !s.byScore:
		return httpd.BadRequest("from, to and order are for scores: add by=score")
	}
	return nil
}

// look reads what stands under the key of the call: with a kind, the items of it that are
// asked for.
func (s *Service) look(x *httpd.Exchange, c *call, kind kv.ItemKind) (coordinator.Looked, error) {
	asked := c.params.of()
	l := coordinator.Look{Options: c.params.Options, Key: c.key, NoValues: x.IsHead(), Room: x}
	switch {
	case kind == 0:
	case len(asked.names) > 0:
		for _, n := range asked.names {
			l.Items = append(l.Items, coordinator.Item{Kind: kind, Name: kv.StoredName(n)})
		}
	default:
		r := coordinator.Range{Kind: kind, Limit: coordinator.MaxRange}
		if asked.limit != 0 {
			r.Limit = asked.limit
		}
		if asked.after != nil {
			r.From = storedCursor(*asked.after) + "\x00" // the next name in order
		}
		l.Ranges = []coordinator.Range{r}
	}
	if err := s.enter(c); err != nil {
		return coordinator.Looked{}, err
	}
	defer s.Server.Leave()
	got, err := s.KV.Look(s.Server.BaseContext(), l)
	for i := range got.Items { // the tails of long names were not read
		if got.Items[i].NameTail = ""; i < len(asked.names) && len(asked.names[i]) > kv.MaxItemBytes {
			got.Items[i].NameTail = asked.names[i][kv.MaxItemBytes:]
		}
	}
	if err == nil && got.Ends != 0 {
		x.AddHeader(schema.HeaderExpires, time.UnixMilli(s.Clock.DayOf(got.Ends)).UTC().Format(timeMillis))
	}
	return got, err
}

// storedCursor returns the stored name for the parameter after. That is either a name, or the field next of a response,
// which is a stored name already because a full one may not fit into a URL.
func storedCursor(after string) string {
	if len(after) == kv.LongNameBytes {
		return after
	}
	return kv.StoredName(after)
}

func fullName(item *coordinator.Shown) string { return kv.FullName(item.Name, item.NameTail) }

// newLook reads a request for items.
func (s *Service) newLook(x *httpd.Exchange, known []parse.Param[keyParams]) (call, error) {
	c, err := s.newEdit(x, known)
	if err != nil {
		return c, err
	}
	for _, n := range c.params.of().names {
		if err := (kv.Key{Bucket: c.key.Bucket, Name: c.key.Name, Kind: kv.ItemSet, Item: kv.StoredName(n)}).Validate(); err != nil {
			return c, httpd.BadRequest(err.Error())
		}
	}
	return c, c.params.of().check()
}

// count returns the number of the counter, 0 if there is none.
func (s *Service) count(x *httpd.Exchange, c *call) (n kv.Number, err error) {
	got, err := s.look(x, c, 0)
	if err != nil || !got.Own.There {
		return n, err
	}
	if n, err = kv.ParseNumber(string(got.Own.Data)); err != nil {
		return n, &kv.Error{Code: kv.CodeNotNumber, Message: "the key holds a value that is no number: it is read and deleted under /kv/"}
	}
	return n, nil
}

// getCounter answers GET of a counter.
func (s *Service) getCounter(x *httpd.Exchange) error {
	c, err := s.newEdit(x, editParams)
	if err != nil {
		return err
	}
	n, err := s.count(x, &c)
	if err != nil {
		return err
	}
	return respondItems(x, counterJSON{n})
}

// found returns the items that are there, and what goes on behind them.
func found(got coordinator.Looked) (items []coordinator.Shown, next jsontext.Text) {
	if len(got.Pages) == 0 {
		return slices.DeleteFunc(got.Items, func(i coordinator.Shown) bool { return !i.There }), ""
	}
	page := got.Pages[0]
	if page.Next != "" && len(page.Items) > 0 {
		next = jsontext.Text(page.Items[len(page.Items)-1].Name)
	}
	return page.Items, next
}

// one returns the item of a request that names one.
func (c *call) one(got coordinator.Looked) (item *coordinator.Shown, err error) {
	if len(c.params.of().names) != 1 {
		return nil, nil //nolint:nilnil // none was named alone
	}
	if !got.Items[0].There {
		return nil, &kv.Error{Code: kv.CodeNotFound, Message: fmt.Sprintf("there is no item %.100q under the key", got.Items[0].Name)}
	}
	return &got.Items[0], nil
}

// itemsJSON is a page of items.
type itemsJSON struct {
	Items any           `json:"items"`
	Next  jsontext.Text `json:"next,omitempty"` // after which the next page begins
}

// getSet answers GET of a set.
func (s *Service) getSet(x *httpd.Exchange) error {
	c, err := s.newLook(x, setParams)
	if err != nil {
		return err
	}
	if c.params.of().count {
		return s.countItems(x, &c, kv.ItemSet)
	}
	got, err := s.look(x, &c, kv.ItemSet)
	if err != nil {
		return err
	}
	if _, err := c.one(got); err != nil {
		return err
	}
	items, next := found(got)
	names := make([]jsontext.Text, len(items))
	for i := range items {
		names[i] = jsontext.Text(fullName(&items[i]))
	}
	return respondItems(x, itemsJSON{names, next})
}

// getHash answers GET of a hash, or of one field, whose value comes as it is.
func (s *Service) getHash(x *httpd.Exchange) error {
	c, err := s.newLook(x, hashParams)
	if err != nil {
		return err
	}
	if c.params.of().count {
		return s.countItems(x, &c, kv.ItemHash)
	}
	got, err := s.look(x, &c, kv.ItemHash)
	if err != nil {
		return err
	}
	if field, err := c.one(got); err != nil || field != nil {
		return respondItem(x, typeUnknown, field, err)
	}
	items, next := found(got)
	fields := make(map[string]jsontext.Text, len(items))
	for i := range items {
		fields[jsontext.Name(fullName(&items[i])).JSON()] = jsontext.Text(items[i].Data)
	}
	return respondItems(x, itemsJSON{fields, next})
}

// respondItem answers with the value of one item.
func respondItem(x *httpd.Exchange, contentType string, item *coordinator.Shown, err error) error {
	if err == nil {
		x.RespondBytes(fasthttp.StatusOK, contentType, item.Data)
	}
	return err
}

// scoredJSON is a member of a sorted set.
type scoredJSON struct {
	Item  jsontext.Text `json:"item"`
	Score kv.Number     `json:"score"`
}

// getZSet answers GET of a sorted set, or of the score of one member.
func (s *Service) getZSet(x *httpd.Exchange) error {
	c, err := s.newLook(x, zsetParams)
	if err != nil {
		return err
	}
	if c.params.of().count {
		return s.countItems(x, &c, kv.ItemZSet)
	}
	if c.params.of().byScore {
		return s.getByScore(x, &c)
	}
	got, err := s.look(x, &c, kv.ItemZSet)
	if err != nil {
		return err
	}
	if member, err := c.one(got); err != nil || member != nil {
		return respondItem(x, typeNumber, member, err)
	}
	items, next := found(got)
	members := make([]scoredJSON, len(items))
	for i := range items {
		score, err := kv.ParseNumber(string(items[i].Data))
		if err != nil {
			return fmt.Errorf("the score of %q: %w", items[i].Name, err)
		}
		members[i] = scoredJSON{jsontext.Text(fullName(&items[i])), score}
	}
	return respondItems(x, itemsJSON{members, next})
}

func (s *Service) getByScore(x *httpd.Exchange, c *call) error {
	asked := c.params.of()
	q := coordinator.ByScore{
		Options: c.params.Options, Key: c.key,
		Scores: kv.Scores{From: math.Inf(-1), To: math.Inf(1), Reverse: asked.reverse, Limit: coordinator.MaxRange},
	}
	if asked.from != nil {
		q.From = *asked.from
	}
	if asked.to != nil {
		q.To = *asked.to
	}
	if asked.limit != 0 {
		q.Limit = asked.limit
	}
	if asked.after != nil {
		var err error
		if q.After, err = parseScore(*asked.after); err != nil {
			return httpd.BadRequest("parameter after: " + err.Error())
		}
	}
	if err := s.enter(c); err != nil {
		return err
	}
	defer s.Server.Leave()
	found, more, err := s.KV.ByScore(s.Server.BaseContext(), q)
	if err != nil {
		return err
	}
	members := make([]scoredJSON, len(found))
	for i, m := range found {
		members[i] = scoredJSON{jsontext.Text(kv.FullName(m.Name, m.NameTail)), m.Score}
	}
	out := itemsJSON{Items: members}
	if more {
		last := found[len(found)-1]
		out.Next = jsontext.Text(strconv.FormatFloat(last.Score.Float(), 'g', -1, 64) + "/" + last.Name)
	}
	return respondItems(x, out)
}

// parseScore reads the place of a member among the scores, as next gives it.
func parseScore(v string) (*kv.Place, error) {
	score, name, found := strings.Cut(v, "/")
	at, err := strconv.ParseFloat(score, 64)
	if !found || err != nil || math.IsNaN(at) {
		return nil, errors.New("by score it is next of the page before, such as 12.5/ann")
	}
	return &kv.Place{Score: at, Name: storedCursor(name)}, nil
}

// expiry answers GET of the end of a key.
func (s *Service) expiry(x *httpd.Exchange) error {
	c, err := s.newEdit(x, editParams)
	if err != nil {
		return err
	}
	l := coordinator.Look{Options: c.params.Options, Key: c.key, NoValues: true}
	for _, kind := range []kv.ItemKind{kv.ItemSet, kv.ItemHash, kv.ItemZSet, kv.ItemList, kv.ItemStream} {
		l.Ranges = append(l.Ranges, coordinator.Range{Kind: kind, Limit: 1})
	}
	if err := s.enter(&c); err != nil {
		return err
	}
	defer s.Server.Leave()
	got, err := s.KV.Look(s.Server.BaseContext(), l)
	if err != nil {
		return err
	}
	if !got.Own.There && !slices.ContainsFunc(got.Pages, func(p coordinator.Shelf) bool { return len(p.Items) > 0 }) {
		return &kv.Error{Code: kv.CodeNotFound, Message: "nothing stands under the key"}
	}
	return respondItems(x, expiresJSON(s.Clock.DayOf(got.Ends)))
}

// countParam asks how many items there are, in place of the items.
var countParam = parse.Param[keyParams]{Name: "count", Set: func(p *keyParams, v string) (err error) {
	p.of().count, err = parse.Bool(v)
	return err
}}

// countJSON is the number of items under a key.
type countJSON struct {
	Count uint64 `json:"count"`
}

// countItems answers with the number of items of a kind under the key of the call.
func (s *Service) countItems(x *httpd.Exchange, c *call, kind kv.ItemKind) error {
	if asked := c.params.of(); len(asked.names) > 0 || asked.after != nil || asked.limit != 0 || asked.byScore {
		return httpd.BadRequest("count=true counts all items: leave out what chooses among them")
	}
	if err := s.enter(c); err != nil {
		return err
	}
	defer s.Server.Leave()
	n, err := s.KV.Count(s.Server.BaseContext(), c.params.Options, c.key, kind)
	if err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, countJSON{n})
	return nil
}
