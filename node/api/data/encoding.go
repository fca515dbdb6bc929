package data

import (
	"bytes"
	"errors"
	"hash/maphash"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/klauspost/compress/flate"
	"github.com/klauspost/compress/zstd"
	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/node/api/httpd"
)

const (
	maxCodings       = 5        // fetch and curl reject a longer list
	maxVerifiedBytes = 32 << 20 // data that decodes to this much without an error counts as valid
	maxZstdWindow    = 8 << 20  // the limit for zstd in HTTP
)

// An encodingChecker finds values whose Content-Encoding is false. A client that decompresses responses would take such a
// value for a network error. The check runs on reads, so that it covers all stored data and refuses no write.
type encodingChecker struct {
	// results caches the outcomes. Each entry is the hash of a value and its encoding, with the lowest bit set if they match.
	results [1 << 14]atomic.Uint64
	// decoders limits how many values are decoded concurrently, because each may need many megabytes.
	decoders [4]sync.Mutex
}

// encodingSeed is random, so that a writer cannot give a value the cached result of another.
var encodingSeed = maphash.MakeSeed()

const identityEncoding = "identity"

// chooseEncoding returns the Content-Encoding to send with data, or "" if the client would try to decode it, and fail.
func (c *encodingChecker) chooseEncoding(x *httpd.Exchange, encoding string, data []byte) string {
	accepted := x.Header.Peek(fasthttp.HeaderAcceptEncoding)
	if x.IsHead() || ((len(accepted) == 0 || string(accepted) == identityEncoding) && !x.MaybeBrowser()) {
		return encoding
	}
	if strings.Contains(encoding, ",") {
		encoding = cleanCodingList(encoding, strings.ToLower(string(accepted)))
	}
	if c.isFalseEncoding(encoding, data) {
		return ""
	}
	return encoding
}

// cleanCodingList protects clients such as urllib3, which take every unknown entry in a list for deflate once they know one
// entry. It drops the entries without effect, and returns "" if the client would understand only part of the rest.
func cleanCodingList(list, accepted string) string {
	offers := strings.FieldsFunc(accepted, func(r rune) bool { return strings.ContainsRune(",; \t", r) })
	var kept []string
	var hasKnown, hasUnknown bool
	for entry := range strings.SplitSeq(list, ",") {
		switch coding := strings.ToLower(strings.TrimSpace(entry)); coding {
		case identityEncoding, "":
			continue
		case "gzip", "x-gzip", "br", "deflate", "zstd":
			hasKnown = true
		default:
			hasUnknown = hasUnknown || !slices.Contains(offers, coding)
		}
		kept = append(kept, entry)
	}
	if hasKnown && hasUnknown {
		return ""
	}
	return strings.TrimSpace(strings.Join(kept, ","))
}

func (c *encodingChecker) isFalseEncoding(encoding string, data []byte) bool {
	hash := maphash.Comparable(encodingSeed, [2]uint64{maphash.String(encodingSeed, encoding), maphash.Bytes(encodingSeed, data)})
	cached, result := &c.results[hash%uint64(len(c.results))], hash&^1
	if known := cached.Load(); known&^1 == result {
		return known&1 == 0
	}
	decoder := &c.decoders[hash%uint64(len(c.decoders))]
	decoder.Lock()
	defer decoder.Unlock()
	if matchesEncoding(encoding, data) {
		result |= 1
	}
	cached.Store(result)
	return result&1 == 0
}

var errUnverifiable = errors.New("the encoding cannot be verified")

// matchesEncoding reports whether data decodes without an error, as far as that can be verified.
func matchesEncoding(encoding string, data []byte) bool {
	codings := strings.Split(strings.ToLower(encoding), ",")
	if len(codings) > maxCodings {
		return false
	}
	for i, coding := range slices.Backward(codings) {
		out := decodedOutput{keepsData: i > 0}
		if err := decodeContent(&out, strings.TrimSpace(coding), data); err != nil {
			return errors.Is(err, errUnverifiable)
		}
		data = out.data
	}
	return true
}

func decodeContent(out io.Writer, coding string, data []byte) (err error) {
	switch coding {
	case identityEncoding, "":
		_, err = out.Write(data)
	case "gzip", "x-gzip":
		_, err = fasthttp.WriteGunzip(out, data)
	case "br":
		_, err = fasthttp.WriteUnbrotli(out, data)
	case "deflate":
		if hasZlibHeader := len(data) > 0 && data[0]&0x0f == 8; hasZlibHeader {
			_, err = fasthttp.WriteInflate(out, data)
		} else { // clients also accept a bare stream
			_, err = io.Copy(out, flate.NewReader(bytes.NewReader(data)))
		}
	case "zstd":
		var d *zstd.Decoder
		if d, err = zstd.NewReader(bytes.NewReader(data), zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(maxZstdWindow)); err == nil {
			defer d.Close()
			_, err = d.WriteTo(out)
		}
	default:
		err = errUnverifiable
	}
	return err
}

// decodedOutput stops a decoder after maxVerifiedBytes. It keeps the data only if another decoder needs it.
type decodedOutput struct {
	keepsData bool
	data      []byte
	size      int
}

func (o *decodedOutput) Write(b []byte) (int, error) {
	if o.size += len(b); o.size > maxVerifiedBytes {
		return 0, errUnverifiable
	}
	if o.keepsData {
		o.data = append(o.data, b...)
	}
	return len(b), nil
}
