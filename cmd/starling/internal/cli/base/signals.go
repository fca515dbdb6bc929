package base

import (
	"context"
	"io"
	"os"
	"os/signal"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/term"
)

// duplicateSignalWindow is the time after a stop signal during which another one is ignored as a duplicate.
// Programs such as timeout(1) and npm forward a signal that the process group has already received. The
// duplicate would otherwise kill a node before it has shut down cleanly.
const duplicateSignalWindow = time.Second

// SignalContext returns a context that is canceled by the first SIGINT or SIGTERM. Another such signal after
// duplicateSignalWindow ends the process immediately.
func SignalContext() context.Context {
	ctx, release := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, func() { time.AfterFunc(duplicateSignalWindow, release) })
	return ctx
}

// IgnoreServerSignals lets a server survive two signals that end other commands. It ignores SIGPIPE, which
// arrives when nothing reads the output. On SIGHUP it calls the given function, unless the signal means that
// the server's terminal was closed, in which case it cancels the returned context. The caller must call
// release when it is done.
func IgnoreServerSignals(ctx context.Context, again func()) (_ context.Context, release func()) {
	signal.Ignore(syscall.SIGPIPE)
	if signal.Ignored(syscall.SIGHUP) { // the process runs under nohup
		return ctx, func() { signal.Reset(syscall.SIGPIPE) }
	}
	ctx, cancel := context.WithCancel(ctx)
	hangups := make(chan os.Signal, 1)
	signal.Notify(hangups, syscall.SIGHUP)
	before := terminalStates()
	var watch sync.WaitGroup
	watch.Go(func() {
		for {
			select {
			case <-ctx.Done():
				return
			case <-hangups:
			}
			if !slices.Equal(terminalStates(), before) {
				cancel()
				return
			}
			again()
		}
	})
	return ctx, func() {
		cancel()
		watch.Wait()
		signal.Stop(hangups)
		signal.Reset(syscall.SIGPIPE)
	}
}

// terminalStates reports whether each of standard input, output and error is an open terminal.
func terminalStates() []bool {
	open := make([]bool, 3)
	for fd := range open {
		open[fd] = term.IsTerminal(fd)
	}
	return open
}

// UntilEOF returns a context that is canceled when ctx is done or the reader reaches EOF. Its goroutine runs
// until the reader ends or the process exits.
func UntilEOF(ctx context.Context, in io.Reader) context.Context {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		_, _ = io.Copy(io.Discard, in)
	}()
	return ctx
}
