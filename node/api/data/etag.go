package data

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"slices"
	"strconv"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
)

// etags is the parsed value of If-Match or If-None-Match: either "*" or a list of entity tags. Tags in a
// format that Starling never issues are dropped, because they cannot match.
type etags struct {
	given     bool
	any       bool
	hasWeak   bool     // a weak tag was ignored
	list      []uint64 // entity tags without multipartSuffix; non-nil, even if empty, once parseLine has run
	multipart []uint64 // entity tags that had multipartSuffix, and so refer to multipart responses
}

const (
	etagDigits = 16
	maxTags    = 1 << 10 // largest number of entity tags that a write can carry when it is forwarded to another node
)

// multipartSuffix is appended to the ETag when siblings are sent as multipart/mixed. That body differs from
// the JSON body for the same siblings, so it needs a different ETag.
const multipartSuffix = "-parts"

// parseLine parses one header line: "*", or a comma-separated list of entity tags (RFC 9110, section 13.1).
// Weak tags are ignored unless weak is true.
func (e *etags) parseLine(value []byte, weak bool) error {
	if e.list == nil {
		e.list = []uint64{}
	}
	first := !e.given
	e.given = true
	rest := bytes.Trim(value, " \t")
	if bytes.Equal(rest, []byte("*")) {
		e.any = true
		if !first {
			return httpd.BadRequest("invalid If-Match or If-None-Match: '*' cannot be combined with other tags")
		}
		return nil
	}
	rest = skipEmpty(rest)
	if e.any || len(rest) == 0 {
		return httpd.BadRequest("invalid If-Match or If-None-Match: send either '*' or a list of quoted tags")
	}
	for {
		tag, isWeak, after, ok := cutTag(rest)
		if !ok {
			return httpd.BadRequest("invalid tag in If-Match or If-None-Match: send it in quotes, exactly as in the ETag header")
		}
		if weak || !isWeak {
			e.addTag(tag)
		} else {
			e.hasWeak = true
		}
		if len(e.list)+len(e.multipart) > maxTags {
			return httpd.BadRequest("If-Match or If-None-Match is too long: send at most " + strconv.Itoa(maxTags) + " tags")
		}
		rest = skipSpace(after)
		if len(rest) > 0 && rest[0] != ',' {
			return httpd.BadRequest("invalid If-Match or If-None-Match: separate the tags with commas")
		}
		if rest = skipEmpty(rest); len(rest) == 0 {
			return nil
		}
	}
}

// parseField is like parseLine, for a JSON field that may be absent.
func (e *etags) parseField(value *string, weak bool) error {
	if value == nil {
		return nil
	}
	return e.parseLine([]byte(*value), weak)
}

// addTag adds an entity tag to e. It ignores a tag that is not in the format that Starling issues.
func (e *etags) addTag(tag []byte) {
	tag, multipart := bytes.CutSuffix(tag, []byte(multipartSuffix))
	switch id, ok := parseTag(tag); {
	case !ok:
	case multipart:
		e.multipart = append(e.multipart, id)
	default:
		e.list = append(e.list, id)
	}
}

// explainWeakTag replaces the advice in the error for a failed If-Match if its tags were all weak. Reading the key
// again would only yield another weak tag.
func (e *etags) explainWeakTag(err error) error {
	if !e.hasWeak || len(e.allTags()) > 0 {
		return err
	}
	failed, ok := errors.AsType[*kv.Error](err)
	if !ok || failed.Code != kv.CodePrecondition {
		return err
	}
	explained := *failed
	explained.Message = `the ETag in If-Match is weak, and so never matches: remove its "W/", which a compressing proxy may have added`
	return &explained
}

// matchesTag reports whether the header lists the given ETag, with or without multipartSuffix. A key that
// does not exist never matches.
func (e *etags) matchesTag(tag uint64, exists bool) bool {
	return exists && (e.any || slices.Contains(e.list, tag) || slices.Contains(e.multipart, tag))
}

// matchesForm reports whether the header lists the given ETag in the form that this response would use: with
// multipartSuffix if multipart is true, and without it otherwise.
func (e *etags) matchesForm(tag uint64, multipart bool) bool {
	if multipart {
		return e.any || slices.Contains(e.multipart, tag)
	}
	return e.any || slices.Contains(e.list, tag)
}

// allTags returns all entity tags in the header, whether they were issued for JSON or for multipart
// responses.
func (e *etags) allTags() []uint64 {
	if len(e.multipart) == 0 {
		return e.list
	}
	return slices.Concat(e.list, e.multipart)
}

// cutTag parses the entity tag at the start of b, and returns it without quotes together with the rest of b.
func cutTag(b []byte) (tag []byte, weak bool, rest []byte, ok bool) {
	if b, weak = bytes.CutPrefix(b, []byte("W/")); len(b) == 0 || b[0] != '"' {
		return nil, false, nil, false
	}
	tag, rest, ok = bytes.Cut(b[1:], []byte{'"'})
	if bytes.ContainsAny(tag, " \t") {
		return nil, false, nil, false
	}
	return tag, weak, rest, ok
}

func parseTag(b []byte) (uint64, bool) {
	if len(b) != etagDigits || bytes.ContainsAny(b, "ABCDEF") {
		return 0, false
	}
	id, err := strconv.ParseUint(string(b), 16, 64)
	return id, err == nil
}

// appendETag appends id as a strong entity tag.
func appendETag(dst []byte, id uint64) []byte {
	return append(appendHex(append(dst, '"'), id), '"')
}

// formatETag returns id as a strong entity tag, or "" if it is 0.
func formatETag(id uint64) string {
	if id == 0 {
		return ""
	}
	return string(appendETag(nil, id))
}

// appendHex appends v as sixteen hexadecimal digits.
func appendHex(dst []byte, v uint64) []byte {
	return hex.AppendEncode(dst, binary.BigEndian.AppendUint64(make([]byte, 0, 8), v))
}

func formatHex(v uint64) string { return string(appendHex(nil, v)) }

func skipSpace(b []byte) []byte { return bytes.TrimLeft(b, " \t") }

// skipEmpty skips empty list elements, which RFC 9110 requires a recipient to ignore.
func skipEmpty(b []byte) []byte { return bytes.TrimLeft(b, " \t,") }
