package cli

import (
	"fmt"
	"io"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/schollz/progressbar/v3"

	"github.com/starling-kv/starling/bench"
)

// loadProgress shows the seconds of a load under way. One goroutine uses it.
type loadProgress struct {
	bar           *progressbar.ProgressBar // nil where there is no terminal
	out           io.Writer
	sinceLastLine time.Duration // since the last line
}

func newLoadProgress(env *Env, length time.Duration) *loadProgress {
	l := &loadProgress{out: env.Stderr}
	if env.IsTerminal {
		l.bar = progressbar.NewOptions64(int64(length.Seconds()),
			progressbar.OptionSetWriter(env.Stderr), progressbar.OptionSetDescription("load"), progressbar.OptionShowCount(),
			progressbar.OptionThrottle(BarInterval), progressbar.OptionClearOnFinish())
	}
	return l
}

func (l *loadProgress) reportSecond(s bench.Second) {
	text := fmt.Sprintf("%s a second, p99 %.2f ms", humanize.Comma(int64(s.Rate())), s.Latency.P99)
	if s.Failed > 0 {
		text += fmt.Sprintf(", %s failed", humanize.Comma(s.Failed))
	}
	if l.bar != nil {
		l.bar.Describe(text)
		_ = l.bar.Add(1) // a terminal that went away
		return
	}
	if l.sinceLastLine += time.Duration(s.Length * float64(time.Second)); l.sinceLastLine >= LineInterval {
		l.sinceLastLine = 0
		Printf(l.out, "load: %.0fs: %s\n", s.At, text)
	}
}

func (l *loadProgress) close() {
	if l.bar != nil {
		_ = l.bar.Finish() // a terminal that went away
	}
}
