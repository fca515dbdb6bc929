package cli

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/starling-kv/starling/node/api/schema"
)

// replicaDump reads what a node holds, as it tells it: line by line, by ascending
// partition.
type replicaDump struct {
	member AdminEndpoint
	body   io.ReadCloser
	lines  *json.Decoder
	next   schema.RecordDigest // the first line that was not taken yet
	err    error               // in its place: io.EOF at the end
}

// openDump starts reading the digests of the records that a query of /replica selects.
func openDump(ctx context.Context, m AdminEndpoint, query string) (*replicaDump, error) {
	body, err := OpenStream(ctx, m.URL+"/replica?brief=true&"+query)
	if err != nil {
		return nil, fmt.Errorf("what %s holds: %w", m.Name, err)
	}
	d := &replicaDump{member: m, body: body, lines: json.NewDecoder(bufio.NewReader(body))}
	d.readNext()
	return d, nil
}

func (d *replicaDump) readNext() {
	d.next = schema.RecordDigest{}
	d.err = d.lines.Decode(&d.next)
}

// readPartition calls fn with the lines of a partition, which must be asked for in
// ascending order. An answer that breaks off is an error.
func (d *replicaDump) readPartition(p int, fn func(schema.RecordDigest)) error {
	for ; d.err == nil && d.next.Partition == p; d.readNext() {
		fn(d.next)
	}
	switch {
	case errors.Is(d.err, io.EOF):
		return nil
	case d.err != nil:
		return d.wrapError(d.err)
	case d.next.Partition < p:
		return d.wrapError(fmt.Errorf("partition %d follows a later one: use the command of the node's version", d.next.Partition))
	}
	return nil
}

// readAll calls fn with all lines.
func (d *replicaDump) readAll(fn func(schema.RecordDigest)) error {
	for ; d.err == nil; d.readNext() {
		fn(d.next)
	}
	return d.checkExhausted()
}

// checkExhausted returns an error unless all lines were taken.
func (d *replicaDump) checkExhausted() error {
	switch {
	case errors.Is(d.err, io.EOF):
		return nil
	case d.err != nil:
		return d.wrapError(d.err)
	}
	return d.wrapError(fmt.Errorf("it holds records of partition %d, of which it was not asked", d.next.Partition))
}

func (d *replicaDump) wrapError(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		err = fmt.Errorf("%w: the node was stopped, or its disk has damaged records: see its log", err)
	}
	return fmt.Errorf("what %s holds: %w", d.member.Name, err)
}

func (d *replicaDump) close() { _ = d.body.Close() } // read to its end, or given up
