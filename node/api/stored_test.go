package api

import (
	"encoding/base64"
	"strconv"
	"strings"
	"testing"

	"github.com/starling-kv/starling/kv"
)

func serveValue(t *testing.T, data, contentType string, meta ...kv.Meta) *testServer {
	t.Helper()
	return startServer(t, fixedReadKV(readResult(newValue(1, data, withMeta(meta...), func(s *kv.Sibling) { s.ContentType = contentType }))))
}

func TestFalseEncodingIsOmitted(t *testing.T) {
	text := []byte(strings.Repeat("plain text ", 500))
	decode := func(s string) []byte {
		b, err := base64.StdEncoding.DecodeString(s)
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	// The samples in base64 come from the zlib module of Node.js.
	gzipped := decode("H4sIAAAAAAAAA+3GoQ0AIAwAsFf2GmKChCwTE5zPE8hWtc/aFZN3olVVVVVVVVVVVVX1Tx/wvH7ZfBUAAA==")
	for encoding, encoded := range map[string][]byte{
		"gzip": gzipped, "X-Gzip": gzipped, "Deflate": gzipped[10 : len(gzipped)-8],
		"deflate":  decode("eJztxqENACAMALBX9hpigoQsExOczxPIVrXP2hWTd6JVVVVVVVVVVVVV9U8fUV4BTQ=="),
		"br":       decode("G3sV+KVByujw1CCvVQDYqF5pAMgD"),
		"gzip, br": decode("Cx6AH4sIAAAAAAAAA+3GoQ0AIAwAsFf2GmKChCwTE5zPE8hWtc/aFZN3olVVVVVVVVVVVVX1Tx/wvH7ZfBUAAAM="),
		"zstd":     []byte("\x28\xb5\x2f\xfd\x20\x04\x21\x00\x00milk"), // one uncompressed block
	} {
		for data, want := range map[string]string{string(encoded): encoding, string(encoded[:len(encoded)-3]): "", string(text): ""} {
			n := serveValue(t, data, "", kv.Meta{Name: "Content-Encoding", Value: encoding})
			for header, want := range map[string]string{"Accept-Encoding: gzip": want, "Origin: null": want, "Accept: */*": encoding} {
				if a := n.do("GET", "/kv/b/k", "", header); a.body != data || a.Header.Get("Content-Encoding") != want {
					t.Errorf("%d bytes as %s, with %s: got %v, want the encoding %q", len(data), encoding, header, a.Header, want)
				}
			}
		}
	}
}

func TestMixedEncodingLists(t *testing.T) {
	const zstd = "\x28\xb5\x2f\xfd\x20\x04\x21\x00\x00milk"
	for list, want := range map[string]string{
		"zstd, foo": "", "foo, zstd": "", "own, zstd": "own, zstd", "own, gzip": "", "foo, bar": "foo, bar", "identity, zstd,": "zstd",
	} {
		a := serveValue(t, zstd, "", kv.Meta{Name: "Content-Encoding", Value: list}).do("GET", "/kv/b/k", "", "Accept-Encoding: zstd, own;q=1")
		if got := a.Header.Get("Content-Encoding"); got != want {
			t.Errorf("%q: got %q, want %q", list, got, want)
		}
	}
}

func TestPythonGetsFewerThan100Headers(t *testing.T) {
	for count, want := range map[int]int{80: 200, 92: 300} {
		meta := make([]kv.Meta, count)
		for i := range meta {
			meta[i] = kv.Meta{Name: strconv.Itoa(i), Value: "v"}
		}
		n := serveValue(t, "v", "", meta...)
		for header, want := range map[string]int{"Accept-Encoding: gzip": want, "User-Agent: Python-urllib": want, "User-Agent: curl": 200} {
			if a := n.do("GET", "/kv/b/k", "", header); a.status != want {
				t.Errorf("%d fields with %s: got status %d, want %d", count, header, a.status, want)
			}
		}
	}
}

func TestControlCharactersStayOutOfHeaders(t *testing.T) {
	meta := kv.Meta{Name: "a", Value: "1\x012\x7f\xe9"}
	a := serveValue(t, "v", "a/\x1bb", meta).do("GET", "/kv/b/k", "")
	if a.Header.Get("Content-Type") != "application/octet-stream" || a.Header.Get("X-Starling-Meta-A") != "1 2 \xe9" {
		t.Errorf("got %q", a.Header)
	}
	n := startServer(t, fixedReadKV(readResult(newValue(1, "v", withMeta(meta)), newValue(2, "w"))))
	if a := n.do("GET", "/kv/b/k", ""); !strings.Contains(a.body, "1 2 \xe9") {
		t.Errorf("got %q", a.body)
	}
}

func TestLargeMetadataMovesToTheBodyForProxies(t *testing.T) {
	for size, want := range map[int]int{3400: 200, 3900: 300} {
		caption := strings.Repeat("x", size)
		a := serveValue(t, "v", "", kv.Meta{Name: "caption", Value: caption}).do("GET", "/kv/b/k", "")
		if inHeader := a.Header.Get("X-Starling-Meta-Caption") == caption; a.status != want || inHeader == strings.Contains(a.body, caption) {
			t.Errorf("%d bytes: got status %d, want %d with the metadata in one place", size, a.status, want)
		}
	}
}

func TestStoredPagesAreSandboxed(t *testing.T) {
	for want, types := range map[string][]string{
		"sandbox": {"text/html", "TEXT/HTML; charset=utf-8", "image/svg+xml", "text/xml", "text/plain;a=b, text/html", "*/*", "unknown"},
		"":        {"", "text/plain; charset=utf-8", "application/pdf"},
	} {
		for _, contentType := range types {
			if a := serveValue(t, "<script>", contentType).do("GET", "/kv/b/k", ""); a.Header.Get("Content-Security-Policy") != want {
				t.Errorf("%q: got %v, want the policy %q", contentType, a.Header, want)
			}
		}
	}
}

func TestEventsHaveTheEncoding(t *testing.T) {
	e := valueEvent()
	e.Result.Values[0].Value.Meta = []kv.Meta{{Name: "Content-Encoding", Value: "br"}}
	n := startServer(t, new(fakeKV), func(o *Options) { o.Watch = fixedEvents{e} })
	a := n.do("GET", "/watch/b?wait=1m", "")
	if !strings.Contains(a.body, `"content_encoding":"br"`) || !strings.Contains(a.body, `"meta":{"Content-Encoding":"br"}`) {
		t.Errorf("got %s", a.body)
	}
}

func TestDistantExpiryBreaksNoWatch(t *testing.T) {
	e := valueEvent()
	e.Result.Values[0].Value.Expires = 1 << 48
	n := startServer(t, new(fakeKV), func(o *Options) { o.Watch = fixedEvents{e} })
	if a := n.do("GET", "/watch/b?wait=1m", ""); !strings.Contains(a.body, `"expires":"9999-12-31T23:59:59.999Z"`) {
		t.Errorf("got %d %s", a.status, a.body)
	}
}
