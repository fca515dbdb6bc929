// Package transfer serves the routes /export/ and /import/, which read and write a bucket in the lines of
// package exportfile.
//
// The routes keep no state between requests, so any node can serve or repeat any request. Each request
// handles a bounded amount of data, however large a collection is.
package transfer

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/wholekey"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/exportfile"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/data"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Queues exports and imports Redis lists and streams, one line at a time.
type Queues interface {
	ExportQueue(ctx context.Context, key kv.Key, kind kv.ItemKind, at exportfile.Position) (exportfile.Line, exportfile.Position, error)
	ImportQueue(ctx context.Context, key kv.Key, line *exportfile.Line) error
	BuildQueue(ctx context.Context, key kv.Key, clock *kv.Clock, lines []*exportfile.Line) ([]kv.Op, error)
}

// Service handles exports and imports. All fields are required and must not change once it serves requests.
type Service struct {
	Server  *httpd.Server
	KV      data.KV
	Queues  Queues
	Clock   *kv.Clock
	Buckets func() bucket.Table
	Keys    wholekey.Writer
}

// Routes returns the routes that the service handles, with the role that each method requires.
func (s *Service) Routes() []*httpd.Route {
	return []*httpd.Route{
		httpd.NewRoute("/export/", httpd.AllPorts, httpd.ScopeBucket).Get(access.Read, s.serveExport),
		httpd.NewRoute("/import/", httpd.AllPorts, httpd.ScopeBucket).Post(access.Write, s.serveImport),
	}
}

// A page ends after pageKeys keys, or with the line that takes it past pageBytes.
const (
	pageKeys  = 500
	pageBytes = 1 << 20
)

// exportOrder lists the kinds of data in the order of a key's lines. Kind 0 is the value. Lists and streams
// come first, because they can be created only in an empty key.
var exportOrder = slices.Concat(kv.SelectKinds(kv.IsChunked), []kv.ItemKind{0}, kv.SelectKinds(kv.HasNamedItems))

// cursor says where an export continues: in Key while Kinds is not empty, and otherwise after Key.
type cursor struct {
	Key   []byte              `json:"key"`
	Kinds []kv.ItemKind       `json:"kinds,omitempty"` // the key's remaining kinds of data
	At    exportfile.Position `json:"at,omitzero"`     // the position in the first of Kinds
	Part  uint32              `json:"part,omitempty"`
}

// validName fills one half of a key, so that only the other half is validated.
const validName = "any"

func (c cursor) isValid() bool {
	isUnknown := func(k kv.ItemKind) bool { return !slices.Contains(exportOrder, k) }
	return len(c.Kinds) == 0 || kv.Key{Bucket: validName, Name: string(c.Key)}.Validate() == nil && !slices.ContainsFunc(c.Kinds, isUnknown)
}

// exportParams are the query parameters of /export/. If key is set, the export covers only one line type of that key.
type exportParams struct {
	after         cursor
	key, lineType string
	quorumOnly    bool
}

// kindOfLine gives the kind of data from which each type of line is read.
var kindOfLine = map[string]kv.ItemKind{
	exportfile.TypeValue: 0, exportfile.TypeSet: kv.ItemSet, exportfile.TypeHash: kv.ItemHash, exportfile.TypeZSet: kv.ItemZSet,
	exportfile.TypeList: kv.ItemList, exportfile.TypeStream: kv.ItemStream, exportfile.TypeGroup: kv.ItemStream,
}

var knownExportParams = []parse.Param[exportParams]{
	{Name: "after", Set: func(p *exportParams, v string) error {
		b, err := base64.RawURLEncoding.DecodeString(v)
		if err != nil || v != "" && json.Unmarshal(b, &p.after) != nil || !p.after.isValid() {
			return errors.New(`invalid cursor: pass the "next" field of the previous page`)
		}
		return nil
	}},
	{Name: schema.ParamQuorumOnly, Set: func(p *exportParams, v string) (err error) { p.quorumOnly, err = parse.Bool(v); return err }},
	{Name: "key", Set: func(p *exportParams, v string) error {
		p.key = v
		return kv.Key{Bucket: validName, Name: v}.Validate()
	}},
	{Name: "type", Set: func(p *exportParams, v string) error {
		if _, ok := kindOfLine[v]; !ok {
			return fmt.Errorf("%.40q: use value, set, hash, zset, list, stream or group", v)
		}
		p.lineType = v
		return nil
	}},
}

func parseBucket(path []byte) (string, error) {
	name, err := parse.Unescape(string(path))
	if err != nil {
		return "", err
	}
	if err := (kv.Key{Bucket: name, Name: validName}).Validate(); err != nil {
		return "", httpd.BadRequest(err.Error())
	}
	return name, nil
}

// addSubject puts the subject of a failed operation, such as a key, in front of the error's message.
func addSubject(subject string, err error) error {
	e, ok := errors.AsType[*kv.Error](err)
	if !ok {
		return err
	}
	named := *e
	named.Message = subject + ": " + e.Message
	return &named
}

// serveExport handles GET /export/{bucket}.
func (s *Service) serveExport(x *httpd.Exchange) error {
	name, err := parseBucket(x.Path)
	if err != nil {
		return err
	}
	params, err := parse.Query(x.Query, knownExportParams)
	if err != nil {
		return err
	}
	if (params.key == "") != (params.lineType == "") {
		return httpd.BadRequest("give both key and type to export a part of one key, or neither to export the bucket")
	}
	if err := x.AwaitSpareRate(); err != nil {
		return err
	}
	if _, err := s.Server.Enter(x.User(), 0); err != nil {
		return err
	}
	defer x.Leave()
	ctx, cancel := x.WithTimeout(schema.TransferTimeout)
	defer cancel()
	p := &page{Service: s, memory: x, bucket: name, at: params.after, maxSize: pageBytes, out: schema.ExportPage{Lines: []json.RawMessage{}}}
	var more bool
	if params.key == "" {
		more, err = p.addKeys(ctx, x.Visitor(), params.quorumOnly)
		p.out.Unread = p.sweep.Unread()
	} else {
		more, err = p.addOneLine(ctx, params.key, params.lineType)
	}
	if err != nil {
		return err
	}
	if more {
		b, err := json.Marshal(p.at)
		if err != nil {
			return err
		}
		p.out.Next = base64.RawURLEncoding.EncodeToString(b)
	}
	body, err := exportfile.Encode(p.out)
	if err = cmp.Or(err, x.Reserve(len(body))); err != nil {
		return err
	}
	x.RespondBytes(fasthttp.StatusOK, httpd.TypeJSON, body)
	return nil
}

// page collects the response to one export request.
type page struct {
	*Service

	memory  coordinator.MemoryBudget // must grant the memory for a large value before it is fetched
	options coordinator.Options
	sweep   *coordinator.Sweep
	bucket  string
	at      cursor
	out     schema.ExportPage
	size    int
	maxSize int // the page ends with the line that reaches this size
}

// addOneLine adds the next line of the given type from one key, and reports whether more such lines may follow.
func (p *page) addOneLine(ctx context.Context, key, lineType string) (more bool, err error) {
	// A stream's consumer groups follow its entries, but each can be requested without the other.
	groups := lineType == exportfile.TypeGroup
	p.at.Key, p.at.Kinds, p.at.At.Group = []byte(key), []kv.ItemKind{kindOfLine[lineType]}, groups
	p.maxSize = 1
	err = p.addLines(ctx)
	return len(p.at.Kinds) > 0 && p.at.At.Group == groups, err
}

// beginSweep makes the page cover data with a smaller n. If the page continues a key, a short listing first finds out which
// replicas the rest of that key needs.
func (p *page) beginSweep(ctx context.Context) (err error) {
	p.sweep = &coordinator.Sweep{Alternative: schema.QuorumOnlyAdvice}
	if len(p.at.Kinds) > 0 {
		_, err = p.KV.List(ctx, coordinator.List{Bucket: p.bucket, Prefix: string(p.at.Key), Limit: 1, Removed: true, Sweep: p.sweep})
	}
	return err
}

// addKeys fills the page, and reports whether more data may follow.
func (p *page) addKeys(ctx context.Context, visitor *access.Session, quorumOnly bool) (more bool, err error) {
	if !quorumOnly {
		if err := p.beginSweep(ctx); err != nil {
			return false, err
		}
	}
	if err := p.addLines(ctx); err != nil || p.size >= p.maxSize {
		return true, err
	}
	listed, err := p.KV.List(ctx, coordinator.List{Bucket: p.bucket, After: string(p.at.Key), Limit: pageKeys, Sweep: p.sweep})
	if err != nil {
		return false, err
	}
	for i, k := range listed.Keys {
		if i > 0 && visitor.TakeSpare(1) == 0 { // the request itself has counted for the first key
			return true, nil
		}
		p.at = newKeyCursor(k)
		if err := p.addLines(ctx); err != nil || p.size >= p.maxSize {
			return true, err
		}
	}
	p.at = cursor{Key: []byte(listed.Next)}
	return listed.Next != "", nil
}

// newKeyCursor returns the position before the first line of a key.
func newKeyCursor(k coordinator.ListedKey) cursor {
	at := cursor{Key: []byte(k.Name)}
	for _, kind := range exportOrder {
		if (kind == 0 && k.Values > 0) || (kind != 0 && k.Has(kind)) {
			at.Kinds = append(at.Kinds, kind)
		}
	}
	return at
}

// addLines adds lines of the current key until the key ends or the page is full.
func (p *page) addLines(ctx context.Context) error {
	key := kv.Key{Bucket: p.bucket, Name: string(p.at.Key)}
	for len(p.at.Kinds) > 0 && p.size < p.maxSize {
		var line exportfile.Line
		var next exportfile.Position
		err := p.sweep.Run(coordinator.Options{}, func(o coordinator.Options) (err error) {
			p.options = o
			line, next, err = p.readLine(ctx, key, p.at.Kinds[0], p.at.At)
			return err
		})
		if err != nil {
			return addSubject(fmt.Sprint(key), err)
		}
		if p.at.At = next; !next.More {
			p.at.Kinds, p.at.At = p.at.Kinds[1:], exportfile.Position{}
		}
		if line.Type == "" {
			continue
		}
		line.Key, line.Part = jsontext.Text(key.Name), int(p.at.Part)
		text, err := exportfile.Encode(line)
		if err != nil {
			return err
		}
		p.at.Part++
		p.out.Lines, p.size = append(p.out.Lines, text), p.size+len(text)
	}
	return nil
}

// readLine reads one line of a key. The line has no type if there is no data at the position.
func (p *page) readLine(
	ctx context.Context, key kv.Key, kind kv.ItemKind, at exportfile.Position,
) (line exportfile.Line, next exportfile.Position, err error) {
	if kind == 0 {
		line, err = p.readValues(ctx, key)
		return line, next, err
	}
	q := coordinator.Query{Options: p.options, Key: key, Memory: p.memory, NoValues: kv.IsChunked(kind)}
	if !q.NoValues {
		q.Ranges = []coordinator.Range{{Kind: kind, From: string(at.Name), Limit: coordinator.MaxRange}}
	}
	got, err := p.KV.Query(ctx, q)
	if err != nil {
		return line, next, err
	}
	if q.NoValues {
		line, next, err = p.Queues.ExportQueue(ctx, key, kind, at)
	} else {
		line, err = convertItems(kind, got.Pages[0].Items)
		next = exportfile.Position{More: got.Pages[0].Next != "", Name: []byte(got.Pages[0].Next)}
	}
	line.Expires = exportfile.TimeOf(data.WallExpiry(p.Clock, got.Expiry))
	return line, next, err
}

func convertItems(kind kv.ItemKind, items []coordinator.Entry) (exportfile.Line, error) {
	line := exportfile.Line{Fields: map[string]exportfile.Data{}}
	for _, item := range items {
		name := exportfile.Data(kv.FullName(item.Name, item.NameTail))
		switch line.Type = kind.String(); kind {
		case kv.ItemSet:
			line.Members = append(line.Members, name)
		case kv.ItemHash:
			line.Fields[exportfile.EncodeFieldName(string(name))] = exportfile.Data(item.Data)
		case kv.ItemReceipt, kv.ItemList, kv.ItemStream:
			return line, fmt.Errorf("a %v cannot be exported item by item", kind)
		case kv.ItemZSet:
			score, err := kv.ParseNumber(string(item.Data))
			if err != nil {
				return line, &kv.Error{Code: kv.CodeNotNumber, Message: fmt.Sprintf("the score of %.50q is invalid: set it again", name)}
			}
			line.Scores = append(line.Scores, exportfile.Score{Item: &name, Score: &score})
		}
	}
	return line, nil
}

func (p *page) readValues(ctx context.Context, key kv.Key) (line exportfile.Line, err error) {
	got, err := p.KV.Get(ctx, coordinator.Get{Options: p.options, Key: key, Memory: p.memory})
	for _, v := range wholekey.ConvertValues(got.Values) {
		out := exportfile.Value{
			Data: new(exportfile.Data(v.Value)), ContentType: jsontext.Text(v.ContentType), Meta: map[string]jsontext.Text{},
			Expires: exportfile.TimeOf(data.WallExpiry(p.Clock, v.Ends)),
		}
		for _, m := range v.Meta {
			if m.Name == fasthttp.HeaderContentEncoding {
				out.ContentEncoding = jsontext.Text(m.Value)
			} else {
				out.Meta[m.Name] = jsontext.Text(m.Value)
			}
		}
		line.Type, line.Values = exportfile.TypeValue, append(line.Values, out)
	}
	return line, err
}
