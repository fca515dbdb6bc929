// This empty assembly file allows the bodyless go:linkname declarations in hooks.go.
