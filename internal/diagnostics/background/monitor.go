// Package background tracks which of a node's background jobs keep failing, for starling doctor and the metrics.
//
// A job reports the result of each attempt with [Job.Report]. The node's [Monitor] travels with its logger, so all code that
// can log an error can report it too, at any log level. Reports only inform operators: no request depends on them.
//
// An error that is only logged can last for weeks while starling doctor reports a healthy cluster. So report every error
// that can last, unless the doctor has a check of its own for it.
package background

import (
	"errors"
	"sync"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
)

// maxSubjects limits the failing subjects that are remembered for one job.
const maxSubjects = 64

// A Monitor holds the failures of one node. It is safe for concurrent use.
type Monitor struct {
	mu      sync.Mutex
	failing map[*Job]map[any]Failure // by job and subject
}

// A Failure is a series of failed attempts without a success between them.
type Failure struct {
	Job         *Job
	First, Last time.Time
	Err         error // of the last attempt
}

func (f Failure) isExpired(now time.Time) bool {
	return f.Job.timing.expiry > 0 && now.Sub(f.Last) > f.Job.timing.expiry
}

func (f Failure) isLasting(now time.Time) bool {
	if f.Job.timing.expiry > 0 { // the work may have become unnecessary since the last attempt
		now = f.Last
	}
	return now.Sub(f.First) >= f.Job.timing.grace
}

// Attach returns a logger that has a monitor, and that monitor. It keeps the one that log already has, if any. Named and With
// pass the monitor on.
func Attach(log *zap.Logger) (*zap.Logger, *Monitor) {
	if c, ok := log.Core().(monitoredCore); ok {
		return log, c.monitor
	}
	m := &Monitor{failing: make(map[*Job]map[any]Failure)}
	return log.WithOptions(zap.WrapCore(func(c zapcore.Core) zapcore.Core { return monitoredCore{c, m} })), m
}

type monitoredCore struct {
	zapcore.Core

	monitor *Monitor
}

func (c monitoredCore) With(fields []zapcore.Field) zapcore.Core {
	return monitoredCore{c.Core.With(fields), c.monitor}
}

// Report records the result of an attempt in the logger's monitor, if it has one. A nil error clears the job's failure.
// Report logs nothing, and returns err.
func (j *Job) Report(log *zap.Logger, err error) error { return j.ReportFor(log, nil, err) }

// ReportFor is like [Job.Report] for a job that works on several subjects, such as partitions. Success with one subject
// does not clear the failure of another. The subject must be comparable.
func (j *Job) ReportFor(log *zap.Logger, subject any, err error) error {
	if log == nil {
		return err
	}
	if c, ok := log.Core().(monitoredCore); ok {
		c.monitor.recordResult(j, subject, err)
	}
	return err
}

// ReportProblem is like [Job.Report] for a result in words. An empty problem means success.
func (j *Job) ReportProblem(log *zap.Logger, problem string) {
	var err error
	if problem != "" {
		err = errors.New(problem)
	}
	_ = j.Report(log, err)
}

func (m *Monitor) recordResult(j *Job, subject any, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if err == nil {
		delete(m.failing[j], subject)
		return
	}
	if m.failing[j] == nil {
		m.failing[j] = make(map[any]Failure)
	}
	now := time.Now()
	m.dropExpired(j, now)
	f, known := m.failing[j][subject]
	if !known {
		f = Failure{Job: j, First: now}
	}
	if known || len(m.failing[j]) < maxSubjects {
		f.Last, f.Err = now, err
		m.failing[j][subject] = f
	}
}

func (m *Monitor) dropExpired(j *Job, now time.Time) {
	for subject, f := range m.failing[j] {
		if f.isExpired(now) {
			delete(m.failing[j], subject)
		}
	}
}

// FindLasting returns the job's oldest failure that has lasted long enough to concern an operator.
func (m *Monitor) FindLasting(j *Job) (oldest Failure, found bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := time.Now()
	m.dropExpired(j, now)
	for _, f := range m.failing[j] {
		if f.isLasting(now) && (!found || f.First.Before(oldest.First)) {
			oldest, found = f, true
		}
	}
	return oldest, found
}
