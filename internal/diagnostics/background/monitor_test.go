package background

import (
	"io"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"
)

func TestOnlyLastingFailuresAreFound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, m := Attach(zap.NewNop())
		log = log.Named("part").With(zap.Int("field", 1))
		for _, step := range []struct {
			what    string
			job     *Job
			subject int
			err     error
			wait    time.Duration
			want    bool
		}{
			{"a new failure", FileScrub, 1, io.EOF, time.Second, false},
			{"another subject's success", FileScrub, 2, nil, time.Hour, true},
			{"success", FileScrub, 1, nil, 0, false},
			{"a failure after success", FileScrub, 1, io.EOF, 0, false},
			{"a failure without a retry", Hints, 1, io.EOF, time.Minute, false},
			{"a failed retry", Hints, 1, io.EOF, 0, true},
			{"the end of the retries", Hints, 1, io.EOF, time.Hour, false},
		} {
			_ = step.job.ReportFor(log, step.subject, step.err)
			time.Sleep(step.wait)
			if _, got := m.FindLasting(step.job); got != step.want {
				t.Errorf("after %s: lasting is %v", step.what, got)
			}
		}
	})
}
