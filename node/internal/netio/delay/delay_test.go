package delay

import (
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"testing/synctest"
	"time"
)

const roundTrip = 80 * time.Millisecond

// Writes must travel together, and the other side's last bytes must arrive before the end of the stream.
func TestManyWritesTakeOneRoundTrip(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const text = "one byte at a time"
		near, far := net.Pipe()
		c, began := wrapSocket(t.Context(), near, roundTrip), time.Now()
		defer c.Close()
		go func() {
			defer far.Close()
			_, _ = io.CopyN(far, far, int64(len(text)))
		}()
		for _, b := range []byte(text) {
			if _, err := c.Write([]byte{b}); err != nil {
				t.Fatal(err)
			}
		}
		if got, err := io.ReadAll(c); string(got) != text || err != nil || time.Since(began) != roundTrip {
			t.Errorf("read %q, %v after %v", got, err, time.Since(began))
		}
	})
}

// A peer that does not read must block the writer, but not Close.
func TestStalledPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, _ := net.Pipe()
		c := wrapSocket(t.Context(), near, roundTrip)
		defer c.Close()
		err := c.SetDeadline(time.Now().Add(time.Second))
		for i := 0; err == nil && i < 2*maxChunks; i++ {
			_, err = c.Write([]byte{1})
		}
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("the writes ended with %v", err)
		}
	})
}
