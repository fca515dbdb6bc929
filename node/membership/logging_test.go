package membership

import (
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
)

func TestMemberlistLogLines(t *testing.T) {
	for _, c := range []struct {
		line  string
		level zapcore.Level
		text  string
		from  string
	}{
		{"[DEBUG] memberlist: Stream connection from=127.0.0.1:1234\n", zapcore.DebugLevel, "Stream connection", "127.0.0.1:1234"},
		{"[INFO] memberlist: Suspect n3 has failed, no acks received\n", zapcore.InfoLevel, "Suspect n3 has failed, no acks received", ""},
		{"[ERR] memberlist: failed to receive: no keys from=10.0.0.9:1\n", zapcore.WarnLevel, "failed to receive: no keys", "10.0.0.9:1"},
		{"[WARN] memberlist: Refuting a suspect message (from: n3)\n", zapcore.DebugLevel, "Refuting a suspect message (from: n3)", ""},
		{"[ERR] memberlist: Conflicting address for n2. Mine: x", zapcore.DebugLevel, "Conflicting address for n2. Mine: x", ""},
		{`[ERR] discarding stream with unacceptable label ""`, zapcore.DebugLevel, `discarding stream with unacceptable label ""`, ""},
		{`[ERR] discarding stream with unacceptable label "x"`, zapcore.WarnLevel, `discarding stream with unacceptable label "x"`, ""},
		{"Err: Could not set the deadline", zapcore.InfoLevel, "Err: Could not set the deadline", ""},
		{"[OTHER] what", zapcore.InfoLevel, "[OTHER] what", ""},
		{"", zapcore.InfoLevel, "", ""},
	} {
		core, logs := observer.New(zapcore.DebugLevel)
		if _, err := (logAdapter{zap.New(core)}).Write([]byte(c.line)); err != nil {
			t.Fatal(err)
		}
		e := logs.All()[0]
		from, _ := e.ContextMap()["from"].(string)
		if e.Level != c.level || e.Message != c.text || from != c.from {
			t.Errorf("%q logged as %s %q from %q", c.line, e.Level, e.Message, from)
		}
	}
}

func TestMemberlistLogIsSampled(t *testing.T) {
	core, logs := observer.New(zapcore.DebugLevel)
	l := newMemberlistLogger(zap.New(core))
	for range 100 {
		l.Print("[WARN] memberlist: the same from=elsewhere")
	}
	l.Print("[WARN] memberlist: another")
	if n := logs.Len(); n != 3 {
		t.Errorf("%d lines logged, want 2 of 100 and 1", n)
	}
}

// When gossip keeps refusing the same node, it must log a warning once a minute.
func TestRepeatedRefusalsAreWarnings(t *testing.T) {
	var l refusalLog
	start := time.Unix(0, 0)
	passing, staying := newRefusal(TakenName, "n2", ""), newRefusal(ForeignCluster, "n2", "")
	warnings := 0
	warns := func(now time.Time, r *refusal) bool {
		level, log := l.addRefusal(now, r)
		return log && level == zap.WarnLevel
	}
	if level, log := l.addRefusal(start, passing); !log || level != zap.InfoLevel {
		t.Error("the first refusal was not logged at info level")
	}
	for s := range 150 {
		now := start.Add(time.Duration(s) * time.Second)
		if s < 15 && warns(now, passing) {
			t.Errorf("a warning after %d s, although the refusals are still recent", s)
		}
		if warns(now, staying) {
			warnings++
		}
	}
	if warnings != 3 { // expect warnings after 20, 80 and 140 seconds
		t.Errorf("%d warnings", warnings)
	}
	if warns(start.Add(time.Hour), passing) {
		t.Error("a refusal after a long gap was logged as a warning")
	}
	for i := range 10 * maxRefusals {
		l.addRefusal(start, newRefusal(TakenName, string(rune('a'+i)), ""))
	}
	if len(l.series) > maxRefusals {
		t.Errorf("%d refusals kept", len(l.series))
	}
}

func TestLastingProblemWarnsOnce(t *testing.T) {
	var l problemTimer
	start := time.Unix(0, 0)
	at := func(s int, why string) bool { return l.shouldWarn(start.Add(time.Duration(s)*time.Second), why) }
	for _, step := range []struct {
		second int
		why    string
		told   bool
	}{
		{0, "two are missing", false},
		{9, "one is missing", false},
		{11, "one is missing", false},
		{19, "one is missing", true},
		{60, "one is missing", false},
		{61, "", false},
		{90, "one is missing", false},
		{100, "one is missing", true},
	} {
		if got := at(step.second, step.why); got != step.told {
			t.Errorf("after %d s, %q: shouldWarn returned %v", step.second, step.why, got)
		}
	}
}
