package backup

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/kv/kvjson"
)

// ErrDamaged is matched by the errors of what reads something that no backup holds.
var ErrDamaged = errors.New("the backup is damaged")

// Record is a record in a backup.
type Record struct {
	Key       kv.Key
	Partition int // in the cluster that it was saved from
	Record    kv.Record
	Blobs     []kv.Blob // its external values
	Digest    uint64    // as [kv.Digest] makes it
	Raw       []byte    // as it stands in the pack; valid until the next one is read
}

// AppendRecord appends a record as packs hold it: a line of JSON, the bytes of its values
// in the order of its siblings, and the end of a line. values has an element for each
// sibling; only those of values, name tails and attachments are used.
func AppendRecord(dst []byte, key kv.Key, partition int, r kv.Record, values [][]byte) ([]byte, error) {
	j := kvjson.New(key, partition, r).Complete(r)
	addAttachments(j, r, values)
	line, err := json.Marshal(j)
	if err != nil {
		return dst, err
	}
	dst = append(append(dst, line...), '\n')
	for i := range r.Live {
		if r.Live[i].Value.Kind.HasClientData() {
			dst = append(dst, values[i]...)
		}
	}
	return append(dst, '\n'), nil
}

// AppendSent appends a record as nodes send it: a line as that of an index, with the length
// of the record in the place of the pack; then the record. So who keeps it need not look
// into it.
func AppendSent(dst []byte, key kv.Key, digest uint64, record []byte) []byte {
	return append(appendEntry(dst, Entry{Key: key, Digest: digest, Pack: len(record)}), record...)
}

// NextSent returns the next record of what [AppendSent] has written: its key, its digest
// and its raw form. Its error is that of [Reader.Next].
func (r *Reader) NextSent() (Record, error) {
	r.raw.Reset()
	if err := r.line(); err != nil {
		return Record{}, err
	}
	e, err := parseEntry(strings.TrimSuffix(r.raw.String(), "\n"))
	if err != nil {
		return Record{}, damaged(err)
	}
	r.raw.Reset()
	if _, err := io.CopyN(&r.raw, r.in, int64(e.Pack)); err != nil {
		return Record{}, r.cut(err)
	}
	return Record{Key: e.Key, Digest: e.Digest, Raw: r.raw.Bytes()}, nil
}

// Reader reads records one after the other.
type Reader struct {
	in  *bufio.Reader
	raw bytes.Buffer
}

// NewReader returns a reader of what [AppendRecord] has written.
func NewReader(in io.Reader) *Reader { return &Reader{in: bufio.NewReaderSize(in, 64<<10)} }

// Next returns the next record; its error is io.EOF after the last one, and matches
// [ErrDamaged] if what follows is none. Each record is checked against its hash.
func (r *Reader) Next() (Record, error) {
	r.raw.Reset()
	if err := r.line(); err != nil {
		return Record{}, err
	}
	if err := checkElements(r.raw.Bytes(), maxRecordElements); err != nil {
		return Record{}, err
	}
	var j kvjson.Record
	if err := json.Unmarshal(r.raw.Bytes(), &j); err != nil {
		return Record{}, damaged(err)
	}
	head, length := r.raw.Len(), j.Bytes()
	if length > maxValues {
		return Record{}, damaged(fmt.Errorf("a record has %d bytes of values, more than the limit of %d MiB", length, maxValues>>20))
	}
	if _, err := io.CopyN(&r.raw, r.in, int64(length)+1); err != nil {
		return Record{}, r.cut(err)
	}
	raw := r.raw.Bytes()
	if raw[len(raw)-1] != '\n' {
		return Record{}, damaged(errors.New("no line ends after its values"))
	}
	out := Record{Partition: j.Partition, Raw: raw}
	var err error
	if out.Key, err = j.ParseKey(); err != nil {
		return Record{}, damaged(err)
	}
	// The values are copied: who keeps the record keeps no buffer.
	if out.Record, out.Blobs, err = j.Parse(bytes.Clone(raw[head : len(raw)-1])); err != nil {
		return Record{}, damaged(err)
	}
	attachments, err := readAttachments(&j, out.Record)
	if err != nil {
		return Record{}, damaged(err)
	}
	out.Blobs = append(out.Blobs, attachments...)
	out.Digest = kv.Digest(out.Key, kv.AppendRecord(nil, out.Record))
	return out, nil
}

// line reads one line into raw.
func (r *Reader) line() error {
	for {
		part, err := r.in.ReadSlice('\n')
		r.raw.Write(part)
		switch {
		case err == nil:
			return nil
		case errors.Is(err, io.EOF) && r.raw.Len() == 0:
			return io.EOF
		case !errors.Is(err, bufio.ErrBufferFull):
			return r.cut(err)
		case r.raw.Len() > maxLine:
			return damaged(fmt.Errorf("a line is longer than the limit of %d MiB", maxLine>>20))
		}
	}
}

// cut is the error of a stream that ends within a record.
func (*Reader) cut(err error) error {
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	return err
}

func damaged(err error) error { return fmt.Errorf("%w: %w", ErrDamaged, err) }
