package lua

import "testing"

// BenchmarkRun measures a typical rate limiter script, without the cost of its Redis commands.
func BenchmarkRun(b *testing.B) {
	s, err := Compile(`local n = redis.call("incr", KEYS[1]) if tonumber(n) == 1 then redis.call("pexpire", KEYS[1], ARGV[1]) end return n`)
	if err != nil {
		b.Fatal(err)
	}
	in := Input{Commands: fixedReply(":1\r\n"), Keys: []string{"a"}, Args: []string{"60000"}, Limits: DefaultLimits}
	b.ReportAllocs()
	for b.Loop() {
		if _, err := s.Run(b.Context(), in); err != nil {
			b.Fatal(err)
		}
	}
}

type fixedReply string

func (a fixedReply) Call([][]byte, bool) ([]byte, error) { return []byte(a), nil }

func (fixedReply) Allows([][]byte) (known, allowed bool) { return true, true }
