// Package notify wakes up goroutines that look for themselves what has changed.
package notify

// Set wakes up the goroutine that receives from c, now or when it is ready to. c has room for
// one signal: those that come before it is received are one with it.
func Set(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
