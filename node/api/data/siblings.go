package data

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// respondSiblings responds with status 300 and all values of the key, as multipart/mixed or as JSON.
func respondSiblings(x *httpd.Exchange, values []coordinator.Value, multipart bool) {
	x.AddHeader(schema.HeaderSiblings, strconv.Itoa(len(values)))
	if !multipart {
		x.RespondStream(fasthttp.StatusMultipleChoices, httpd.TypeJSON, httpd.ChunkedLength, func(w io.Writer) error {
			return writeJSONSiblings(w, values)
		})
		return
	}
	boundary := boundaryFor(values)
	heads := make([][]byte, len(values))
	length := len(closingDelimiter(boundary))
	for i, v := range values {
		heads[i] = partHeader(boundary, v, x.Date())
		length += len(heads[i]) + len(v.Data) + len(partEnd)
	}
	if x.IsHead() {
		length = httpd.ChunkedLength // the length is unknown, because HEAD does not fetch the values
	}
	x.RespondStream(fasthttp.StatusMultipleChoices, "multipart/mixed; boundary="+boundary, length, func(w io.Writer) error {
		return writeParts(w, heads, values, boundary)
	})
}

func writeParts(w io.Writer, heads [][]byte, values []coordinator.Value, boundary string) error {
	for i, v := range values {
		for _, b := range [][]byte{heads[i], v.Data, partEnd} {
			if _, err := w.Write(b); err != nil {
				return err
			}
		}
	}
	_, err := io.WriteString(w, closingDelimiter(boundary))
	return err
}

func closingDelimiter(boundary string) string { return "--" + boundary + "--\r\n" }

// boundaryFor returns a multipart boundary that occurs in none of the values. The boundaries that it tries
// are derived from the checksums of all values, so an attacker cannot force a long search by storing a value
// that contains them.
func boundaryFor(values []coordinator.Value) string {
	var sums []byte
	for _, v := range values {
		sums = binary.BigEndian.AppendUint64(sums, v.Value.Checksum)
	}
	for {
		boundary := "sibling-" + string(appendHex(nil, xxhash.Sum64(sums)))
		if !slices.ContainsFunc(values, func(v coordinator.Value) bool { return bytes.Contains(v.Data, []byte(boundary)) }) {
			return boundary
		}
		sums = append(sums, 0)
	}
}

// partHeader returns the delimiter and the headers that precede one sibling in a multipart response.
func partHeader(boundary string, v coordinator.Value, now time.Time) []byte {
	s := v.Value
	b := fmt.Appendf(nil, "--%s\r\nContent-Type: %s\r\nContent-Length: %d\r\n", boundary, contentType(s), len(v.Data))
	b = fmt.Appendf(b, "%s: %v\r\n%s: %016x\r\n", schema.HeaderDot, v.Dot, schema.HeaderSibling, siblingID(v))
	b = append(appendChecksum(append(b, schema.HeaderChecksum+": "...), s.Checksum), partEnd...)
	b = append(appendModified(append(b, "Last-Modified: "...), s, now), partEnd...)
	if !s.WriteID.IsZero() {
		b = fmt.Appendf(b, "%s: %v\r\n", schema.HeaderWriteID, s.WriteID)
	}
	if s.Expires != 0 {
		b = fmt.Appendf(b, "%s: %s\r\n", schema.HeaderExpires, formatExpiry(s))
	}
	for _, m := range s.Meta {
		b = fmt.Appendf(b, "%s: %s\r\n", metaHeader(m.Name), httpd.CleanHeaderValue(m.Value))
	}
	return append(b, partEnd...)
}

// formatExpiry returns when a sibling expires, or "" if it does not.
func formatExpiry(s kv.Sibling) string {
	if s.Expires == 0 {
		return ""
	}
	return time.UnixMilli(s.Expires).UTC().Format(timeMillis)
}

// siblingID returns the id of a sibling, which is the ETag that the key would have if this were its only
// value.
func siblingID(v coordinator.Value) uint64 { return kv.ETag([]kv.Version{v.Version}) }

// jsonSibling is one sibling in the JSON form of a response with status 300.
type jsonSibling struct {
	Sibling     string            `json:"sibling"`
	Dot         string            `json:"dot"`
	WriteID     string            `json:"write_id,omitempty"`
	Modified    time.Time         `json:"modified"`
	Expires     string            `json:"expires,omitempty"`
	ContentType string            `json:"content_type,omitempty"`
	Encoding    string            `json:"content_encoding,omitempty"`
	Meta        map[string]string `json:"meta,omitempty"`
	Length      uint64            `json:"length"`
	Checksum    string            `json:"checksum"`
	Value       []byte            `json:"value"` // encoded as base64
}

// writeJSONSiblings writes the JSON form of the siblings. It encodes one at a time, so that only one base64
// copy is in memory.
func writeJSONSiblings(w io.Writer, values []coordinator.Value) error {
	separator := `{"siblings":[`
	for _, v := range values {
		s, a := v.Value, describeValue(v.Value)
		line := httpd.AppendJSON([]byte(separator), jsonSibling{
			Sibling: fmt.Sprintf("%016x", siblingID(v)), Dot: v.Dot.String(), WriteID: kvjson.Optional(s.WriteID),
			Modified: a.Modified, Expires: a.Expires, ContentType: a.ContentType, Encoding: a.Encoding, Meta: a.Meta,
			Length: s.Length, Checksum: string(appendChecksum(nil, s.Checksum)), Value: v.Data,
		})
		if _, err := w.Write(line); err != nil {
			return err
		}
		separator = ","
	}
	_, err := io.WriteString(w, "]}\n")
	return err
}

// prefersJSON reports whether the Accept header prefers application/json to multipart/mixed. With equal
// weights, the type that is named more specifically wins. A type that is refused with q=0 ranks below one
// that is not mentioned.
func prefersJSON(accept []byte) bool {
	asJSON, exactJSON := acceptWeight(accept, "application", "json")
	multipart, exactParts := acceptWeight(accept, "multipart", "mixed")
	return asJSON > multipart || asJSON == multipart && exactJSON > exactParts
}

// acceptWeight returns the weight of a media type in an Accept header, taken from the most specific range
// that matches. It also returns that range's specificity, from 3 for an exact match to 0 for no match. A
// weight of q=0 is returned as -1.
func acceptWeight(accept []byte, kind, format string) (weight float64, exact int) {
	for item := range bytes.SplitSeq(accept, []byte(",")) {
		name, params, _ := bytes.Cut(item, []byte(";"))
		inKind, inFormat, _ := strings.Cut(strings.ToLower(string(bytes.Trim(name, " \t"))), "/")
		found := 0
		switch {
		case inKind == kind && inFormat == format:
			found = 3
		case inKind == kind && inFormat == "*":
			found = 2
		case inKind == "*" && inFormat == "*":
			found = 1
		}
		if found > exact {
			exact = found
			if weight = parseQuality(params); weight == 0 {
				weight = -1
			}
		}
	}
	return weight, exact
}

// parseQuality returns the weight q in the parameters of a media range: 1 if it is absent, and 0 if it is
// invalid.
func parseQuality(params []byte) float64 {
	for p := range bytes.SplitSeq(params, []byte(";")) {
		name, value, _ := bytes.Cut(bytes.Trim(p, " \t"), []byte("="))
		if !bytes.EqualFold(name, []byte("q")) {
			continue
		}
		q, err := strconv.ParseFloat(string(value), 64)
		if err != nil || !(q >= 0 && q <= 1) {
			return 0
		}
		return q
	}
	return 1
}

// partEnd ends each header line and each body in a multipart response.
var partEnd = []byte("\r\n")
