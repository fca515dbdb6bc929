package cli

import (
	"cmp"
	"io"
	"slices"
	"strings"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
)

// checkFlags refuses a flag that would have no effect, or warns about it. Only lists, maps and flags with the struct tag
// "repeatable" use several values. Two other tags list names of flags.
// Unlike kong's own tags, they disregard defaults and environment variables.
//
//   - needs: the flag works only together with one of these. Names that the command does not have are skipped.
//   - excludes: the flag cannot take effect together with any of these.
func checkFlags(k *kong.Context, stderr io.Writer) error {
	given := make(map[string]int)
	for _, step := range k.Path {
		if step.Flag != nil && !step.Resolved {
			given[step.Flag.Name]++
		}
	}
	for _, f := range k.Flags() {
		switch times := given[f.Name]; {
		case times == 0:
			continue
		case times == 1, f.IsSlice(), f.Tag.Has("repeatable"), f.IsMap() && f.Target.Len() >= times:
		case f.IsMap():
			base.Printf(stderr, "starling: --%s sets the same name more than once: the last value applies\n", f.Name)
		case selectsSubjects(k.Command(), f.Name):
			return base.Usagef("--%s is given more than once, but takes one value: run the command once for each", f.Name)
		default: // scripts override their defaults this way
			base.Printf(stderr, "starling: --%s is given more than once: the last value applies\n", f.Name)
		}
		if err := cmp.Or(checkPositive(f), checkCombination(k, f, func(name string) bool { return given[name] > 0 })); err != nil {
			return err
		}
	}
	return nil
}

// selectsSubjects reports whether a flag selects the keys or nodes that a command works on. A user who repeats it means
// all its values, so using only the last would report success for a part of the work.
func selectsSubjects(command, flag string) bool {
	if flag == "bucket" {
		name, _, _ := strings.Cut(command, " ")
		return !slices.Contains([]string{"import", "verify", "bench"}, name) // these have one target
	}
	return slices.Contains([]string{"prefix", "key", "match", "database", "node", "partition"}, flag)
}

// positiveFlags names the numbers and durations whose zero value a command takes for a missing flag.
var positiveFlags = []string{"n", "timeout", "attempts", "limit", "ttl", "rate", "byte-rate", "max-value", "header-line", "own"}

// checkPositive refuses a number that would silently select the default, such as no limit for --limit 0. A flag that is
// a pointer or has a default can tell 0 from a missing flag, so its command decides.
func checkPositive(f *kong.Flag) error {
	v := f.Target
	isTooSmall := (v.CanInt() && v.Int() <= 0) || (v.CanUint() && v.IsZero()) || (v.CanFloat() && v.Float() <= 0)
	if isTooSmall && !f.HasDefault && slices.Contains(positiveFlags, f.Name) {
		return base.Usagef("--%s cannot be negative or 0: give a larger value, or omit the flag", f.Name)
	}
	return nil
}

// checkCombination checks the tags "needs" and "excludes" of a flag that was given.
func checkCombination(k *kong.Context, f *kong.Flag, isGiven func(name string) bool) error {
	if needs := listTaggedFlags(k.Flags(), f, "needs"); len(needs) > 0 && !slices.ContainsFunc(needs, isGiven) {
		return base.Usagef("--%s works only with --%s", f.Name, strings.Join(needs, " or --"))
	}
	excluded := listTaggedFlags(k.Flags(), f, "excludes")
	if i := slices.IndexFunc(excluded, isGiven); i >= 0 {
		return base.Usagef("--%s cannot be combined with --%s: remove one of them", f.Name, excluded[i])
	}
	return nil
}

// listTaggedFlags returns the names of those flags that a tag of f lists.
func listTaggedFlags(flags []*kong.Flag, f *kong.Flag, tag string) (names []string) {
	listed := strings.Split(f.Tag.Get(tag), ",")
	for _, other := range flags {
		if slices.Contains(listed, other.Name) {
			names = append(names, other.Name)
		}
	}
	return names
}
