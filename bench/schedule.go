package bench

import "time"

// schedule gives the send times for one connection of an open loop. Requests are evenly spaced, and assigned
// to the connections round-robin.
type schedule struct {
	start       time.Time
	rate        float64 // requests per second over all connections
	connections int64
	index       int64 // index of this connection
}

// dueTime returns the scheduled time of the connection's request i, counting from 0.
func (s schedule) due(i int64) time.Time {
	nth := float64(i*s.connections + s.index)
	return s.start.Add(time.Duration(nth / s.rate * float64(time.Second)))
}

// countBefore returns the number of the connection's requests that are scheduled before end.
func (s schedule) until(end time.Time) int64 {
	span := end.Sub(s.start).Seconds() * s.rate // number of requests over all connections
	i := max(0, int64((span-float64(s.index))/float64(s.connections))-1)
	for s.due(i).Before(end) { // corrects rounding, in a few steps at most
		i++
	}
	return i
}
