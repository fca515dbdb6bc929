//go:build unix

package transport

import (
	"bytes"
	"crypto/tls"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/starling-kv/starling/internal/netio/rawconn"
)

// openLane returns a lane on a real socket, and the other end of that socket, which nothing reads yet.
func openLane(t *testing.T, isPlain bool) (l *lane, far net.Conn) {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	defer listener.Close()
	near, err := net.Dial("tcp", listener.Addr().String())
	check(err)
	accepted, err := listener.Accept()
	check(err)
	config, err := newTLSConfig()
	check(err)
	far, handshake := accepted, make(chan error, 1)
	if isPlain {
		handshake <- nil
	} else {
		server := tls.Server(accepted, config)
		go func() { handshake <- server.Handshake() }()
		far = server
	}
	s, _, err := (&TCP{tls: config}).clientTLS(rawconn.Conn(near), isPlain)
	check(errors.Join(err, <-handshake))
	k := newLink(Hello{}, &Options{MaxQueued: 1 << 20}, new(counters), handleReplyFrame)
	k.attachLane(laneSmall, s)
	t.Cleanup(func() {
		k.fail(ErrClosed)
		_, _ = k.awaitEnd(), accepted.Close()
	})
	return k.lanes[laneSmall].Load(), far
}

func bodyOf(id uint64) []byte { return bytes.Repeat([]byte{byte(id)}, 5000) }

// fillLane adds lone frames until the socket and the outbox are full, and returns their number. It never returns
// if a sender waits for the peer.
func fillLane(t *testing.T, l *lane) (count uint64) {
	t.Helper()
	for ; ; count++ {
		_, err := l.out.addLone(header{kind: kindRequest, id: count}, bodyOf(count))
		if errors.Is(err, ErrQueueFull) {
			return count
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

func TestLoneFramesNeverWaitForAPausedPeer(t *testing.T) {
	for _, isPlain := range []bool{true, false} {
		l, far := openLane(t, isPlain)
		count := fillLane(t, l)
		if c, ok := l.socket.raw.(*backlogConn); !ok || len(c.peekBacklog()) > 2*directChunk {
			t.Errorf("plain %v: want a backlog of at most one chunk", isPlain)
		}
		frames := newFrameReader(far, 1<<20)
		for id := range count {
			if f, err := frames.next(); err != nil || f.id != id || !bytes.Equal(f.body, bodyOf(id)) {
				t.Fatalf("plain %v: frame %d of %d: %+v, error %v", isPlain, id, count, f.header, err)
			}
		}
	}
}

// directRecorder is a [directWriter]. If resume is set, each write leaves a backlog until that channel is closed.
type directRecorder struct {
	recorder

	resume     chan struct{}
	isDeferred atomic.Bool
	failure    error
}

func (d *directRecorder) Write(b []byte) (int, error) {
	d.isDeferred.Store(d.resume != nil)
	return d.recorder.Write(b)
}

func (d *directRecorder) drainBacklog() error {
	<-d.resume
	d.isDeferred.Store(false)
	return nil
}

func (d *directRecorder) hasBacklog() bool { return d.isDeferred.Load() }
func (d *directRecorder) fail(err error)   { d.failure = err }

// The rest of a lone frame must be sent although no frame follows it, and the wait must count as a write.
func TestBacklogOfALoneFrameIsDrained(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, to := newOutbox(1<<20), &directRecorder{resume: make(chan struct{})}
		o.direct = to
		go func() { _ = o.flush(to) }()
		defer o.close()
		if _, err := o.addLone(header{kind: kindRequest}, nil); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if _, isWriting, _ := o.writeProgress(); !isWriting {
			t.Error("the liveness check would not notice that the peer has stopped reading")
		}
		close(to.resume)
		if synctest.Wait(); to.hasBacklog() {
			t.Error("the backlog was not drained")
		}
	})
}

func TestSenderWritesLoneFrame(t *testing.T) {
	o, to := newOutbox(1<<20), new(directRecorder)
	o.direct = to
	if end, err := o.addLone(header{kind: kindRequest}, nil); err != nil || end != o.sent || len(to.got) != frameOverhead {
		t.Fatalf("%d bytes written and %d counted, the frame ends at %d, error %v", len(to.got), o.sent, end, err)
	}
	addAll(t, o, 10)
	for range 2 * busyFrames {
		if _, err := o.addLone(header{kind: kindRequest}, nil); err != nil || to.writes != 1 {
			t.Fatalf("a lone frame has overtaken a queued one, or failed: %v", err)
		}
	}
}

func TestLoneFramesAreQueuedAfterConcurrentOnes(t *testing.T) {
	o, to := newOutbox(1<<20), new(directRecorder)
	o.direct = to
	addAll(t, o, 10)
	for i := range busyFrames + 1 {
		if o.queuedBytes > 0 {
			batch, _ := o.takeBatch(nil)
			if err := o.writeChunks(to, batch[0]); err != nil {
				t.Fatal(err)
			}
		}
		end, err := o.addLone(header{kind: kindRequest}, nil)
		if isWritten := end == o.sent; err != nil || isWritten != (i == busyFrames) {
			t.Fatalf("lone frame %d: written by its sender = %t, error %v", i, isWritten, err)
		}
	}
}

// A frame that was cut off must count as not run, and no other may follow it.
func TestFailedLoneWriteEndsTheConnection(t *testing.T) {
	o, to := newOutbox(1<<20), &directRecorder{recorder: recorder{limit: frameOverhead - 1}}
	o.direct = to
	if end, err := o.addLone(header{kind: kindRequest}, nil); err != nil || end <= o.sent || !errors.Is(to.failure, errCut) {
		t.Errorf("%d bytes counted, the frame ends at %d, error %v, failure %v", o.sent, end, err, to.failure)
	}
	if _, err := o.addLone(header{kind: kindRequest}, nil); !errors.Is(err, errOutboxClosed) {
		t.Errorf("the next frame: %v", err)
	}
}
