package redis

import (
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// countBatches sends a pipeline of 100 commands with values of the given size, and returns the number of
// batches in which the server receives them.
func countBatches(t *testing.T, s *Server, valueBytes int) (batches int) {
	t.Helper()
	near, far := net.Pipe()
	defer near.Close()
	go func() {
		defer far.Close()
		push := fmt.Sprintf("*3\r\n$5\r\nLPUSH\r\n$1\r\nq\r\n$%d\r\n%s\r\n", valueBytes, strings.Repeat("x", valueBytes))
		_, _ = far.Write([]byte(strings.Repeat(push, 100)))
	}()
	c := newClient(s, localConn{near})
	c.receivedData, c.leftPreAuth = true, true
	for commands := 0; commands < 100; batches++ {
		if !c.receiveCommands() {
			t.Fatalf("the connection ended after %d commands", commands)
		}
		for _, cmd := range c.batch {
			if commands++; len(cmd.args) != 3 || string(cmd.args[2]) != strings.Repeat("x", valueBytes) {
				t.Fatalf("command %d is damaged: %.20q, %v", commands, cmd.args, cmd.err)
			}
		}
		c.shrinkBuffers(minBufferSize)
	}
	return batches
}

// Only commands that are received together can share a commit. A pipeline of jobs must therefore arrive in a
// few batches, even if each job fills most of the initial input buffer.
func TestPipelineArrivesInFewBatches(t *testing.T) {
	auth := new(fakeAccess)
	auth.setAuthentication(false)
	s := newTestServer(t, auth)
	for _, valueBytes := range []int{700, 3000} {
		if batches := countBatches(t, s, valueBytes); batches > 10 {
			t.Errorf("100 commands of %d bytes arrived in %d batches, want at most 10", valueBytes, batches)
		}
		if held := s.memory.Used(); held != 0 {
			t.Errorf("%d bytes are still reserved after the pipeline", held)
		}
	}

	// When memory is short, the pipeline must still run, without a larger buffer.
	s.memory.Add(&s.messages, s.HeldBytes/2)
	if batches := countBatches(t, s, 700); batches < 50 {
		t.Errorf("the commands arrived in %d batches although memory was short, want at least 50", batches)
	}
}

func TestBuffersStayUntilIdle(t *testing.T) {
	auth := new(fakeAccess)
	auth.setAuthentication(false)
	s := newTestServer(t, auth)
	synctest.Test(t, func(t *testing.T) {
		near, far := net.Pipe()
		c := newClient(s, localConn{near})
		c.receivedData, c.leftPreAuth = true, true
		sizes := make(chan int, 100)
		go func() {
			for c.receiveCommands() {
				sizes <- len(c.batch)
				c.shrinkBuffers(c.retainedBufferSize())
			}
		}()
		defer far.Close()
		sendPipeline := func() (parts int) {
			before := len(sizes)
			_, _ = far.Write([]byte(strings.Repeat("ECHO "+strings.Repeat("x", 100)+"\r\n", 16)))
			synctest.Wait()
			return len(sizes) - before
		}
		if first, second := sendPipeline(), sendPipeline(); first != 2 || second != 1 {
			t.Errorf("two pipelines arrived in %d and %d parts, want 2 and 1", first, second)
		}
		time.Sleep(2 * bufferIdleTime)
		if held := s.memory.Used(); held != 0 || sendPipeline() != 2 {
			t.Errorf("an idle connection held %d bytes, or did not receive the next pipeline", held)
		}
	})
}
