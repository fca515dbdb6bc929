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

// duplicateSignalWindow is for how long a second signal counts as the first one: timeout(1), npm and others
// pass on what the process group gets as well. The process would end without closing.
const duplicateSignalWindow = time.Second

// SignalContext returns a context that ends with the first signal to stop. A later one ends
// the process at once.
func SignalContext() context.Context {
	ctx, release := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, func() { time.AfterFunc(duplicateSignalWindow, release) })
	return ctx
}

// IgnoreServerSignals has a server go on after two signals that end other commands: SIGPIPE, when nobody
// reads its output any more, and SIGHUP, for which it calls again. The returned context still ends
// if the SIGHUP says that the terminal of the server is closed. The caller calls release at the end.
func IgnoreServerSignals(ctx context.Context, again func()) (_ context.Context, release func()) {
	signal.Ignore(syscall.SIGPIPE)
	if signal.Ignored(syscall.SIGHUP) { // nohup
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

// terminalStates reports for standard input, output and error whether it is an open terminal.
func terminalStates() []bool {
	open := make([]bool, 3)
	for fd := range open {
		open[fd] = term.IsTerminal(fd)
	}
	return open
}

// UntilEOF returns a context that ends with ctx or with in. Its goroutine ends
// with in, or with the process.
func UntilEOF(ctx context.Context, in io.Reader) context.Context {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		_, _ = io.Copy(io.Discard, in)
	}()
	return ctx
}
