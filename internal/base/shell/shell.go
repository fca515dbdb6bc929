// Package shell formats the commands that messages suggest, so that they run as printed.
package shell

import (
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Command returns a command with the arguments, quoted, in place of the first %s in format. Only flags may follow that place.
// If an argument would be taken for a flag, all arguments move to the end, after "--".
func Command(format string, args ...string) string {
	name, flags, _ := strings.Cut(format, " %s")
	var words strings.Builder
	for _, arg := range args {
		words.WriteString(" " + Quote(arg))
	}
	if slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "-") }) {
		return name + flags + " --" + words.String()
	}
	return name + words.String() + flags
}

// Flag returns a flag with its quoted value, such as --bucket carts. A value that would be taken for a flag is joined with "=".
func Flag(name, value string) string {
	if strings.HasPrefix(value, "-") {
		return name + "=" + Quote(value)
	}
	return name + " " + Quote(value)
}

// Quote quotes a word for a shell, if necessary. Unprintable characters are escaped in the
// $'...' form of bash, zsh and POSIX 2024, so that they do not reach the terminal.
func Quote(word string) string {
	const safe = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_-./:@+,~"
	switch {
	case word != "" && word[0] != '~' && strings.Trim(word, safe) == "":
		return word
	case utf8.ValidString(word) && !strings.ContainsFunc(word, func(r rune) bool { return !unicode.IsPrint(r) }):
		return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
	}
	quoted := []byte("$'")
	for _, b := range []byte(word) {
		if strings.IndexByte(safe, b) >= 0 {
			quoted = append(quoted, b)
		} else {
			quoted = fmt.Appendf(quoted, `\%03o`, b)
		}
	}
	return string(quoted) + "'"
}
