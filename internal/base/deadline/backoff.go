package deadline

import "time"

// Backoff computes the delays between the attempts of an operation, which double from Initial up to Max. It has no
// state, and reads no clock or random source. The caller decides whether a retry is safe, and waits, usually with
// [Sleep]. Both fields must be positive.
type Backoff struct {
	Initial, Max time.Duration
}

// Delay returns how long to wait after the given number of consecutive failures. It is 0 if there were none.
func (b Backoff) Delay(failures int) time.Duration {
	switch doublings := failures - 1; {
	case doublings < 0:
		return 0
	case b.Initial > b.Max>>doublings: // shifting Initial instead could overflow
		return b.Max
	default:
		return b.Initial << doublings
	}
}

// JitteredDelay returns between half of [Backoff.Delay] and all of it, so that callers that failed together do not
// retry together. The argument random must be 64 uniformly random bits.
func (b Backoff) JitteredDelay(failures int, random uint64) time.Duration {
	delay := b.Delay(failures)
	return delay - time.Duration(random%uint64(delay/2+1))
}
