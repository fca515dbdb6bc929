package api

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"net/http/httputil"
	"slices"
	"strings"
	"testing"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
)

// threeSiblings returns a read result with three siblings: one with all attributes, one that is empty, and
// one that is binary.
func threeSiblings(t *testing.T) coordinator.GetResult {
	t.Helper()
	id := mustWriteID(t, testID)
	return readResult(
		newValue(1, `["milk"]`, withContentType(httpd.TypeJSON), withMeta(kv.Meta{Name: "device", Value: "phone"}),
			func(s *kv.Sibling) { s.WriteID = id }),
		newValue(2, ""),
		newValue(3, "\xff\r\n--sibling--\r\n"),
	)
}

// dumpResponse returns a response in wire format, without its Date header.
func dumpResponse(t *testing.T, a response) string {
	t.Helper()
	a.Header.Del("Date")
	a.Body = io.NopCloser(strings.NewReader(a.body))
	b, err := httputil.DumpResponse(a.Response, true)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

func TestSiblings(t *testing.T) {
	for _, c := range []struct{ name, method, accept string }{
		{"siblings.multipart", "GET", "*/*"},
		{"siblings.json", "GET", "application/json"},
		{"siblings.head", "HEAD", "*/*"},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := startServer(t, fixedReadKV(threeSiblings(t)))
			a := n.do(c.method, "/kv/b/k", "", "Accept: "+c.accept)
			if a.status != 300 || a.Header.Get(schema.HeaderSiblings) != "3" || a.Header.Get("Vary") != "Accept" {
				t.Errorf("%d %v", a.status, a.Header)
			}
			checkGolden(t, c.name, dumpResponse(t, a))
		})
	}
}

// A response with siblings includes their expiry times, so that a client that resolves the conflict can keep
// the TTL.
func TestSiblingsShowTheirExpiry(t *testing.T) {
	expiring := newValue(1, "milk")
	expiring.Value.Expires = 4_102_444_800_500
	for accept, want := range map[string]string{
		"application/json": `"expires":"2100-01-01T00:00:00.500Z"`, "multipart/mixed": schema.HeaderExpires + ": 2100-01-01T00:00:00.500Z\r\n",
	} {
		a := startServer(t, fixedReadKV(readResult(expiring, newValue(2, "eggs")))).do("GET", "/kv/b/k", "", "Accept: "+accept)
		if !strings.Contains(a.body, want) || strings.Count(strings.ToLower(a.body), "expires") != 1 {
			t.Errorf("%s: %s", accept, a.body)
		}
	}
}

// The standard library's multipart reader recovers every sibling intact.
func TestMultipartIsRead(t *testing.T) {
	want := threeSiblings(t)
	a := startServer(t, fixedReadKV(want)).do("GET", "/kv/b/k", "")
	_, params, err := mime.ParseMediaType(a.Header.Get("Content-Type"))
	if err != nil {
		t.Fatal(err)
	}
	r := multipart.NewReader(strings.NewReader(a.body), params["boundary"])
	for _, v := range want.Values {
		part, err := r.NextRawPart()
		if err != nil {
			t.Fatal(err)
		}
		body, err := io.ReadAll(part)
		if err != nil || !bytes.Equal(body, v.Data) {
			t.Errorf("%q, %v, want %q", body, err, v.Data)
		}
		wantType := cmp.Or(v.Value.ContentType, "application/octet-stream")
		if part.Header.Get(schema.HeaderDot) != v.Dot.String() || part.Header.Get("Content-Type") != wantType {
			t.Errorf("%v", part.Header)
		}
	}
	if _, err := r.NextRawPart(); err != io.EOF {
		t.Error("unexpected extra part: ", err)
	}
}

func TestJSONIsRead(t *testing.T) {
	want := threeSiblings(t)
	a := startServer(t, fixedReadKV(want)).do("GET", "/kv/b/k", "", "Accept: application/json")
	var read struct {
		Siblings []struct {
			Dot   string `json:"dot"`
			Value []byte `json:"value"`
		} `json:"siblings"`
	}
	if err := json.Unmarshal([]byte(a.body), &read); err != nil || len(read.Siblings) != 3 {
		t.Fatalf("%v: %s", err, a.body)
	}
	for i, s := range read.Siblings {
		if !bytes.Equal(s.Value, want.Values[i].Data) || s.Dot != want.Values[i].Dot.String() {
			t.Errorf("%d: %+v", i, s)
		}
	}
}

// The JSON and multipart forms of siblings have different ETags. The If-Match of a write accepts either.
func TestSiblingETagsDependOnFormat(t *testing.T) {
	store := fixedReadKV(readResult(newValue(1, "milk"), newValue(2, "eggs")))
	n := startServer(t, store)
	tags := map[string]string{}
	for _, accept := range []string{"application/json", "multipart/mixed"} {
		tags[accept] = n.do("GET", "/kv/b/k", "", "Accept: "+accept).Header.Get("ETag")
	}
	if tags["application/json"] == tags["multipart/mixed"] {
		t.Errorf("both forms have the same ETag: %v", tags)
	}
	for accept, tag := range tags {
		a := n.do("GET", "/kv/b/k", "", "Accept: text/html", "Accept: "+accept, "If-None-Match: "+tag)
		if a.status != 300 || a.Header.Get("Vary") != "Accept" || a.Header.Get("ETag") != tag {
			t.Errorf("%s: %d %v", accept, a.status, a.Header)
		}
		n.do("PUT", "/kv/b/k", "both", "If-Match: "+tag, contextHeader(newToken(3, 4)))
	}
	for _, p := range store.puts {
		want := kv.ETag([]kv.Version{newValue(1, "milk").Version, newValue(2, "eggs").Version})
		if !slices.Equal(p.Condition.IfMatch, []uint64{want}) {
			t.Errorf("a write has the condition %x, want %x", p.Condition.IfMatch, want)
		}
	}
	if len(store.puts) != 2 {
		t.Errorf("%d writes", len(store.puts))
	}
}

// HTTP/1.0 has no chunked encoding, so closing the connection ends a response of unknown length.
func TestSiblingsOverHTTP10(t *testing.T) {
	w := startServer(t, fixedReadKV(threeSiblings(t))).dial()
	w.send("GET /v1/kv/b/k HTTP/1.0\r\nAccept: application/json\r\n\r\n")
	a := w.readResponse("GET")
	if a.status != 300 || !a.Close || !json.Valid([]byte(a.body)) || fmt.Sprint(a.TransferEncoding) != "[]" {
		t.Errorf("%d close=%v %v %q", a.status, a.Close, a.TransferEncoding, a.body)
	}
}
