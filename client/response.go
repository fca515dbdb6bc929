package client

import (
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"fmt"
	"mime"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
)

// Starling's own HTTP headers.
const (
	headerContext  = "X-Starling-Context"
	headerWriteID  = "X-Starling-Write-Id"
	headerAttempt  = "X-Starling-Attempt"
	headerSiblings = "X-Starling-Siblings"
	headerHolds    = "X-Starling-Holds"
	headerChecksum = "X-Starling-Checksum"
	headerExpires  = "X-Starling-Expires"
	headerMeta     = "X-Starling-Meta-"
)

const typeJSON = "application/json"

// response is an HTTP response whose body has been read completely.
type response struct {
	status int
	header header
	length int64 // the declared Content-Length, or -1 if there was none
	body   []byte
	// inDoubt says that an earlier attempt at the request may have been applied.
	inDoubt        bool
	writeID        kv.WriteID // the ID of the successful attempt
	isFirstAttempt bool       // whether the successful attempt told the node that it repeats nothing
	refusal        *kv.Error  // set if the client itself has refused to send the request
}

// singlePass selects the rules of [json.Unmarshal], without its separate pass over the input to check the syntax.
var singlePass = jsonv2.JoinOptions(json.DefaultOptionsV1(), json.ReportErrorsWithLegacySemantics(false))

// decodeJSON decodes the body. After an error, into may hold a part of it.
func (a response) decodeJSON(into any) error { return jsonv2.Unmarshal(a.body, into, singlePass) }

// toError returns the error that the response reports, or nil if it reports success.
func (a response) toError() *kv.Error {
	if a.status >= http.StatusOK && a.status <= http.StatusMultipleChoices {
		return nil
	}
	e := &kv.Error{}
	if !a.isJSON() || a.decodeJSON(e) != nil || e.Code == "" {
		e = &kv.Error{Code: codeOf(a.status), Message: a.errorText()}
	}
	e.Context = a.header.get(headerContext)
	if s, err := strconv.Atoi(a.header.get("Retry-After")); err == nil && s > 0 {
		e.RetryAfter = time.Duration(min(s, int(maxRetryAfter/time.Second))) * time.Second
	}
	return e
}

func (a response) isJSON() bool {
	t, _, err := mime.ParseMediaType(a.header.get("Content-Type"))
	return err == nil && t == typeJSON
}

// errorText describes an error response that did not come from a Starling node. It returns the status and the
// start of the body.
func (a response) errorText() string {
	const limit = 200
	line := strings.Join(strings.Fields(strings.ToValidUTF8(string(a.body[:min(limit, len(a.body))]), "?")), " ")
	if line == "" {
		return fmt.Sprintf("status %d %s", a.status, http.StatusText(a.status))
	}
	return fmt.Sprintf("status %d: %s", a.status, line)
}

// codeOf maps an HTTP status to an error code, for responses without an error document, such as those to a
// HEAD or from a proxy.
func codeOf(status int) kv.Code {
	switch status {
	case http.StatusNotFound:
		return kv.CodeNotFound
	case http.StatusPreconditionFailed:
		return kv.CodePrecondition
	case http.StatusPreconditionRequired:
		return kv.CodeContextRequired
	case http.StatusRequestEntityTooLarge:
		return kv.CodeTooLarge
	case http.StatusTooManyRequests:
		return kv.CodeOverloaded
	case http.StatusServiceUnavailable:
		return kv.CodeQuorumUnreached
	case http.StatusGatewayTimeout:
		return kv.CodeTimeout
	case http.StatusInsufficientStorage:
		return kv.CodeDiskFull
	}
	if status >= http.StatusInternalServerError {
		return kv.CodeInternal
	}
	return kv.CodeBadRequest
}

// parseObject parses the response to a GET.
func (a response) parseObject() (Object, error) {
	o := Object{Context: a.header.get(headerContext), ETag: a.strongETag()}
	if a.status != http.StatusMultipleChoices {
		o.Siblings = []Sibling{{
			Value:    Value{Data: a.body, ContentType: a.header.get("Content-Type"), Meta: a.parseMeta()},
			Checksum: a.header.get(headerChecksum),
			Modified: a.modifiedTime(), Expires: a.expiryTime(), ContentEncoding: a.header.get("Content-Encoding"),
		}}
		return o, nil
	}
	var list struct {
		Siblings []siblingJSON `json:"siblings"`
	}
	if err := a.decodeJSON(&list); err != nil {
		return Object{}, fmt.Errorf("read the list of siblings: %w", err)
	}
	for _, s := range list.Siblings {
		o.Siblings = append(o.Siblings, s.toSibling(s.Value))
	}
	return o, nil
}

// siblingJSON is one sibling in the body of a 300 Multiple Choices response.
type siblingJSON struct {
	Dot         string            `json:"dot"`
	ContentType string            `json:"content_type"`
	Encoding    string            `json:"content_encoding"`
	Meta        map[string]string `json:"meta"`
	Value       []byte            `json:"value"`
	Checksum    string            `json:"checksum"`
	Modified    time.Time         `json:"modified"`
	Expires     time.Time         `json:"expires"`
}

// objectJSON is the state of a key in a listing or in the response to a batch.
type objectJSON struct {
	Values []struct {
		siblingJSON

		Data   jsontext.Text `json:"data"`
		Length int64         `json:"length"`
	} `json:"values"`
	Context string    `json:"context"`
	ETag    string    `json:"etag"`
	Holds   []string  `json:"holds"`
	Expires time.Time `json:"expires"`
}

func (in *objectJSON) toObject() Object {
	o := Object{Context: in.Context, ETag: in.ETag}
	for _, v := range in.Values {
		o.Siblings = append(o.Siblings, v.toSibling([]byte(v.Data)))
	}
	return o
}

func (s *siblingJSON) toSibling(data []byte) Sibling {
	return Sibling{
		Value: Value{Data: data, ContentType: s.ContentType, Meta: s.Meta},
		Dot:   s.Dot, Checksum: s.Checksum, Modified: s.Modified, Expires: s.Expires, ContentEncoding: s.Encoding,
	}
}

// parseSummary parses the response to a HEAD.
func (a response) parseSummary() Summary {
	s := Summary{Siblings: a.siblingCount(1), Context: a.header.get(headerContext), ETag: a.strongETag()}
	if a.status != http.StatusMultipleChoices {
		s.Length, s.ContentType, s.Meta = a.length, a.header.get("Content-Type"), a.parseMeta()
		s.Checksum, s.Modified, s.Expires = a.header.get(headerChecksum), a.modifiedTime(), a.expiryTime()
	}
	return s
}

// parseWritten parses the response to a PUT or DELETE.
func (a response) parseWritten(method string) Written {
	fallback := 1
	if method == http.MethodDelete {
		fallback = 0
	}
	return Written{
		Context: a.header.get(headerContext), Siblings: a.siblingCount(fallback), WriteID: a.writeID, ETag: a.strongETag(),
		Holds: a.header.get(headerHolds),
	}
}

// siblingCount returns the number of siblings from the response's header, or fallback if the header is
// missing.
func (a response) siblingCount(fallback int) int {
	if k, err := strconv.Atoi(a.header.get(headerSiblings)); err == nil && k >= 0 {
		return k
	}
	return fallback
}

func (a response) parseMeta() map[string]string {
	var meta map[string]string
	for _, f := range a.header {
		if len(f.name) < len(headerMeta) || !strings.EqualFold(f.name[:len(headerMeta)], headerMeta) {
			continue
		}
		if meta == nil {
			meta = map[string]string{}
		}
		name := strings.ToLower(f.name[len(headerMeta):])
		if earlier, isRepeated := meta[name]; isRepeated {
			f.value = earlier + ", " + f.value
		}
		meta[name] = f.value
	}
	return meta
}

func (a response) modifiedTime() time.Time {
	t, err := http.ParseTime(a.header.get("Last-Modified"))
	if err != nil {
		return time.Time{}
	}
	return t
}

func (a response) expiryTime() time.Time {
	text := a.header.get(headerExpires)
	if text == "" {
		return time.Time{}
	}
	t, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return time.Time{}
	}
	return t
}
