// Package transfer serves the routes /export/ and /import/, which read and write a bucket in the lines of
// package exportfile.
//
// The routes keep no state between requests, so any node can serve or repeat any request. Each request
// handles a bounded amount of data, however large a collection is.
package transfer

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/valyala/fasthttp"
	"golang.org/x/sync/semaphore"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/scan"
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

// Service handles exports and imports. All exported fields are required and must not change once it serves requests.
type Service struct {
	Server  *httpd.Server
	KV      data.KV
	Queues  Queues
	Clock   *kv.Clock
	Buckets func() bucket.Table
	Keys    wholekey.Writer
	// HeapBytes is the heap limit of the process, of which all imports together may use half. Zero means no limit.
	HeapBytes int

	createMemory sync.Once
	memory       *semaphore.Weighted // see [Service.awaitMemory]
}

// Routes returns the routes that the service handles, with the role that each method requires.
func (s *Service) Routes() []*httpd.Route {
	return []*httpd.Route{
		httpd.NewRoute("/export/", httpd.AllPorts, httpd.ScopeBucket).Get(access.Read, s.serveExport),
		httpd.NewRoute("/import/", httpd.AllPorts, httpd.ScopeBucket).Post(access.Write, s.serveImport),
	}
}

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
	name, err := parse.Bucket(x.Path)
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
	page := schema.ExportPage{Lines: []json.RawMessage{}}
	var next *cursor
	if params.key == "" {
		next, err = s.exportKeys(ctx, x, name, params, &page)
	} else {
		next, err = s.exportOneLine(ctx, x, name, params, &page)
	}
	if err != nil {
		return err
	}
	if next != nil {
		b, err := json.Marshal(next)
		if err != nil {
			return err
		}
		page.Next = base64.RawURLEncoding.EncodeToString(b)
	}
	body, err := exportfile.Encode(page)
	if err = cmp.Or(err, x.Reserve(len(body))); err != nil {
		return err
	}
	x.RespondBytes(fasthttp.StatusOK, httpd.TypeJSON, body)
	return nil
}

// exportOneLine adds the next line of one type from one key to the page. It returns a cursor if more such lines may follow.
func (s *Service) exportOneLine(
	ctx context.Context, memory coordinator.MemoryBudget, bucket string, p exportParams, page *schema.ExportPage,
) (next *cursor, err error) {
	e := &keyExport{service: s, key: kv.Key{Bucket: bucket, Name: p.key}, at: p.after, memory: memory}
	e.get = func(ctx context.Context) (coordinator.GetResult, error) {
		return s.KV.Get(ctx, coordinator.Get{Key: e.key, Memory: memory})
	}
	// A stream's consumer groups follow its entries, but each can be requested without the other.
	groups := p.lineType == exportfile.TypeGroup
	e.at.Key, e.at.Kinds, e.at.At.Group = []byte(p.key), []kv.ItemKind{kindOfLine[p.lineType]}, groups
	for len(e.at.Kinds) > 0 && len(e.lines) == 0 {
		if _, err := e.addLine(ctx); err != nil {
			return nil, err
		}
	}
	if page.Lines = append(page.Lines, e.lines...); len(e.at.Kinds) > 0 && e.at.At.Group == groups {
		next = &e.at
	}
	return next, nil
}

// exportKeys fills the page with the lines that follow the cursor. It returns a cursor if more data may follow.
func (s *Service) exportKeys(
	ctx context.Context, x *httpd.Exchange, bucket string, p exportParams, page *schema.ExportPage,
) (next *cursor, err error) {
	request := scan.Request{
		List:    coordinator.List{Bucket: bucket, After: string(p.after.Key), Detail: coordinator.DetailItems},
		Resumes: len(p.after.Kinds) > 0, Memory: x, TakeRate: x.Visitor().TakeSpare,
	}
	request.List.Sweep = &coordinator.Sweep{QuorumOnly: p.quorumOnly, Alternative: schema.QuorumOnlyAdvice}
	found, err := scan.Read(ctx, s.KV, request, func(ctx context.Context, k *scan.Key) (*keyExport, error) {
		e := &keyExport{service: s, key: kv.Key{Bucket: bucket, Name: k.Name}, at: p.after, options: k.Options, memory: k, get: k.Get}
		if k.Name != request.List.After {
			e.at = newKeyCursor(k.ListedKey)
		}
		return e, e.addLines(ctx, k)
	})
	if found.Next != "" {
		next = &cursor{Key: []byte(found.Next)}
	}
	for _, e := range found.Keys {
		if page.Lines = append(page.Lines, e.lines...); len(e.at.Kinds) > 0 { // only the last key can be incomplete
			next = &e.at
		}
	}
	page.Unread = request.List.Sweep.Unread()
	return next, err
}

// keyExport converts one key to lines.
type keyExport struct {
	service *Service
	key     kv.Key
	options coordinator.Options
	memory  coordinator.MemoryBudget // must grant the memory for a large value before it is fetched
	get     func(context.Context) (coordinator.GetResult, error)

	at    cursor
	lines []json.RawMessage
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

// addLines adds lines until the key or the page ends.
func (e *keyExport) addLines(ctx context.Context, k *scan.Key) error {
	for isFirst := true; len(e.at.Kinds) > 0 && (isFirst || k.Continues()); isFirst = false {
		size, err := e.addLine(ctx)
		if err = cmp.Or(err, k.Keep(size)); err != nil {
			return err
		}
	}
	return nil
}

// addLine advances the cursor by one line, and returns the line's size. That is 0 if there is no data at the cursor.
func (e *keyExport) addLine(ctx context.Context) (size int, err error) {
	line, next, err := e.readLine(ctx, e.at.Kinds[0], e.at.At)
	if err != nil {
		return 0, addSubject(fmt.Sprint(e.key), err)
	}
	if e.at.At = next; !next.More {
		e.at.Kinds, e.at.At = e.at.Kinds[1:], exportfile.Position{}
	}
	if line.Type == "" {
		return 0, nil
	}
	line.Key, line.Part = jsontext.Text(e.key.Name), int(e.at.Part)
	text, err := exportfile.Encode(line)
	e.at.Part++
	e.lines = append(e.lines, text)
	return len(text), err
}

// readLine reads one line of a key. The line has no type if there is no data at the position.
func (e *keyExport) readLine(
	ctx context.Context, kind kv.ItemKind, at exportfile.Position,
) (line exportfile.Line, next exportfile.Position, err error) {
	if kind == 0 {
		return e.readValues(ctx, at)
	}
	q := coordinator.Query{Options: e.options, Key: e.key, Memory: e.memory, NoValues: kv.IsChunked(kind)}
	if !q.NoValues {
		q.Ranges = []coordinator.Range{{Kind: kind, From: string(at.Name), Limit: coordinator.MaxRange}}
	}
	got, err := e.service.KV.Query(ctx, q)
	if err != nil {
		return line, next, err
	}
	if q.NoValues {
		line, next, err = e.service.Queues.ExportQueue(ctx, e.key, kind, at)
	} else {
		line, err = convertItems(kind, got.Pages[0].Items)
		next = exportfile.Position{More: got.Pages[0].Next != "", Name: []byte(got.Pages[0].Next)}
	}
	line.Expires = exportfile.TimeOf(data.WallExpiry(e.service.Clock, got.KeyExpiry))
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

var errSiblingsChanged = &kv.Error{
	Code: kv.CodePrecondition, Message: "the siblings changed while they were read in parts: stop the key's clients, and export again",
}

// measureValue counts the attributes of a value four times, because JSON can enlarge their text sixfold.
func measureValue(v kv.Op) int {
	attributes := len(v.ContentType)
	for _, m := range v.Meta {
		attributes += len(m.Name) + len(m.Value)
	}
	return len(v.Value) + 4*attributes
}

// readValues returns the key's value, or as many of its siblings as fit into a line.
func (e *keyExport) readValues(ctx context.Context, at exportfile.Position) (line exportfile.Line, next exportfile.Position, err error) {
	got, err := e.get(ctx)
	if err != nil {
		return line, next, err
	}
	values, state := wholekey.ConvertValues(got.Values), binary.BigEndian.AppendUint64(nil, got.ETag)
	if at.More {
		if !bytes.Equal(at.State, state) || at.Index < 0 || at.Index > len(values) {
			return line, next, errSiblingsChanged
		}
		line.Index, values = at.Index, values[at.Index:]
	}
	size := 0
	for i, v := range values {
		if size += measureValue(v); size > exportfile.MaxLineData && i > 0 {
			return line, exportfile.Position{More: true, Index: line.Index + i, State: state}, nil
		}
		out := exportfile.Value{
			Data: new(exportfile.Data(v.Value)), ContentType: jsontext.Text(v.ContentType), Meta: map[string]jsontext.Text{},
			Expires: exportfile.TimeOf(data.WallExpiry(e.service.Clock, v.Ends)),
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
	return line, next, nil
}
