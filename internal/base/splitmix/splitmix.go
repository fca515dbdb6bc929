// Package splitmix is the SplitMix64 generator (Steele, Lea and Flood, "Fast splittable pseudorandom number
// generators", 2014). Its values must never change, because ring layouts and Merkle trees depend on them.
package splitmix

// Increment is what the generator adds to its state for each value.
const Increment = 0x9e3779b97f4a7c15

// Hash returns the value that the generator produces from the state x. It is a bijection.
func Hash(x uint64) uint64 {
	x += Increment
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
