package deadline

import "time"

// roundTripsPerCall is how many round trips a call to a healthy node may take. TCP sends a lost packet again after one round
// trip and 200 ms, and doubles that wait if the packet is lost again. Six round trips cover two such losses on a long link.
const roundTripsPerCall = 6

// AddDistance returns how long to wait for a node at the given round-trip time, if local is enough for a node nearby.
func AddDistance(local, roundTrip time.Duration) time.Duration {
	return local + roundTripsPerCall*roundTrip
}

// minDistantRoundTrip is well above the round trips that busy nodes measure on a local network.
const minDistantRoundTrip = 10 * time.Millisecond

// IsDistant reports whether a node is so far away that calls to it mostly wait for the network, and should therefore overlap.
func IsDistant(roundTrip time.Duration) bool { return roundTrip >= minDistantRoundTrip }
