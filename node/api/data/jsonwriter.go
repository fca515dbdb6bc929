package data

import (
	"bytes"
	"encoding/json"
	"io"
	"time"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
)

// valueAttributes is one of a key's values in a batch or a listing.
type valueAttributes struct {
	Length      uint64            `json:"length"`
	Modified    time.Time         `json:"modified"`
	Expires     string            `json:"expires,omitempty"`
	ContentType string            `json:"content_type,omitempty"`
	Encoding    string            `json:"content_encoding,omitempty"`
	Meta        map[string]string `json:"meta,omitempty"`
}

func describeValue(s kv.Sibling) valueAttributes {
	meta := kvjson.MetaMap(s.Meta)
	encoding := meta[metaEncoding]
	delete(meta, metaEncoding)
	return valueAttributes{
		Length: s.Length, Modified: s.Stamp.Time().UTC(), Expires: formatExpiry(s), ContentType: s.ContentType, Encoding: encoding, Meta: meta,
	}
}

// measureValues returns about how many bytes the values take in JSON.
func measureValues(values []coordinator.Value) (size int) {
	const usualFields = 64
	for i := range values {
		v := &values[i]
		size += usualFields + jsontext.Size(v.Data) + len(v.Value.ContentType)
		for _, m := range v.Value.Meta {
			size += len(m.Name) + len(m.Value)
		}
	}
	return size
}

// A jsonWriter writes a document with many values piece by piece, because package json would copy each value three times.
// After the first error, it writes nothing. The argument "before" of its methods is raw JSON that precedes their output.
type jsonWriter struct {
	to      io.Writer
	err     error
	fields  bytes.Buffer
	encoder *json.Encoder // writes to fields
}

func writeJSON(to io.Writer, write func(*jsonWriter)) error {
	w := &jsonWriter{to: to}
	w.encoder = json.NewEncoder(&w.fields)
	w.encoder.SetEscapeHTML(false)
	write(w)
	return w.err
}

func (w *jsonWriter) writeRaw(text string) {
	if w.err == nil {
		_, w.err = io.WriteString(w.to, text)
	}
}

// openObject writes a struct without its closing brace, so that the caller can add fields.
func (w *jsonWriter) openObject(v any) {
	if w.err != nil {
		return
	}
	w.fields.Reset()
	if w.err = w.encoder.Encode(v); w.err == nil {
		_, w.err = w.to.Write(w.fields.Bytes()[:w.fields.Len()-len("}\n")])
	}
}

func (w *jsonWriter) writeText(before string, text []byte) {
	if w.writeRaw(before); w.err == nil {
		w.err = jsontext.Write(w.to, text)
	}
}

func (w *jsonWriter) writeArray(before string, length int, writeElement func(i int)) {
	w.writeRaw(before)
	w.writeRaw("[")
	for i := range length {
		if i > 0 {
			w.writeRaw(",")
		}
		writeElement(i)
	}
	w.writeRaw("]")
}

// writeValues adds the field "values" to an open object.
func (w *jsonWriter) writeValues(values []coordinator.Value, withData bool) {
	w.writeArray(`,"values":`, len(values), func(i int) {
		if w.openObject(describeValue(values[i].Value)); withData {
			w.writeText(`,"data":`, values[i].Data)
		}
		w.writeRaw("}")
	})
}
