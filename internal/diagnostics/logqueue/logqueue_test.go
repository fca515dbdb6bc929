package logqueue

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func formatDrops(d Drops) []byte { return fmt.Appendln(nil, "dropped", d.Ordinary, d.Audit) }

func TestStalledReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var got strings.Builder
		resume := make(chan struct{})
		q := New(writerFunc(func(b []byte) { <-resume; got.Write(b) }), formatDrops)
		began, want := time.Now(), ""
		for class, extra := range []int{Ordinary: 5, Audit: 2} {
			text := strings.Repeat("oa"[class:class+1], maxBytes/4)
			for range 4 + extra {
				_, _ = io.WriteString(q.Writer(Class(class)), text)
			}
			want += strings.Repeat(text, 4) //nolint:perfsprint // the loop runs twice
		}
		q.Flush(stallTime)
		_, _ = io.WriteString(q.FlushingWriter(time.Hour), "exiting\n")
		if drops, err := q.Status(); drops != (Drops{5, 2}) || err == nil || time.Since(began) != stallTime {
			t.Errorf("after %v: %+v, %v", time.Since(began), drops, err)
		}
		close(resume)
		synctest.Wait()
		if _, err := q.Status(); err != nil || got.String() != want+"exiting\ndropped 5 2\n" {
			t.Errorf("after the stall: %v, and the log ends in %q", err, strings.TrimLeft(got.String(), "oa"))
		}
	})
}

func TestFailedWritesAreCounted(t *testing.T) {
	r, w := io.Pipe()
	_ = r.Close()
	q := New(w, formatDrops)
	_, _ = io.WriteString(q.Writer(Audit), "lost\n")
	q.Flush(time.Minute)
	if drops, err := q.Status(); drops != (Drops{Audit: 1}) || !errors.Is(err, io.ErrClosedPipe) {
		t.Errorf("%+v, %v", drops, err)
	}
}
