// Package notify wakes a goroutine without blocking. The signal carries no data: the woken goroutine checks
// for itself what has changed.
package notify

// Set signals the goroutine that receives from c, and never blocks. c must have a buffer of one, so that
// signals sent before the next receive are coalesced.
func Set(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
