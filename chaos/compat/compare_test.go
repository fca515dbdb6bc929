//go:build e2e

package compat

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// An observation holds what a program can see of one step, by field.
type observation map[string]string

const resultField = "result"

func (o observation) String() string { return o[resultField] + " " + fmt.Sprint(map[string]string(o)) }

// addOutput adds the fields of JSON or JSON Lines, or any other text as a whole.
func (o observation) addOutput(text string) {
	if !strings.HasPrefix(text, "{") && !strings.HasPrefix(text, "[") {
		o["text"] = strconv.Quote(text)
		return
	}
	decoder := json.NewDecoder(strings.NewReader(text))
	decoder.UseNumber()
	for line, path := 2, ""; decoder.More(); line, path = line+1, "line"+strconv.Itoa(line) {
		var value any
		if decoder.Decode(&value) != nil {
			o["text"] = strconv.Quote(text)
			return
		}
		o.addJSON(path, value)
	}
}

func (o observation) addJSON(path string, value any) {
	path = strings.TrimPrefix(path, ".")
	switch v := value.(type) {
	case map[string]any:
		for name, field := range v {
			o.addJSON(path+"."+name, field)
		}
	case []any:
		o[path+".length"] = strconv.Itoa(len(v))
		for i, element := range v {
			o.addJSON(path+"."+strconv.Itoa(i), element)
		}
	case string:
		o[path] = strconv.Quote(v)
	default:
		o[path] = fmt.Sprint(v)
	}
}

var (
	// ignoredField matches the fields whose presence depends on timing or on the length of a message, and advice for people.
	ignoredField = regexp.MustCompile(`(^|\.)(acked|failed|unheard|unread)\.|^(Content-Length|retried_attempts|X-Starling-Advice)$`)
	// randomField matches the fields whose values differ from run to run.
	randomField = regexp.MustCompile(`(?i)(^|[.-])(message|error|context|etag|date|modified|expires|acked|write.id|session|cursor|dot|` +
		`sibling|seconds|files_per_second)$`)
)

// normalizeFields removes everything that differs between two runs of one release.
func (o observation) normalizeFields(compared *regexp.Regexp, names *strings.Replacer) {
	for field, value := range o {
		switch {
		case field != resultField && (ignoredField.MatchString(field) || !compared.MatchString(field)):
			delete(o, field)
		case randomField.MatchString(field):
			o[field] = "present"
		default:
			o[field] = names.Replace(value)
		}
	}
}

// listChanges describes the fields that differ. A different result stands for all of them.
func listChanges(before, after observation) (changes []string) {
	fields := []string{resultField}
	if before[resultField] == after[resultField] {
		fields = slices.AppendSeq(slices.Collect(maps.Keys(before)), maps.Keys(after))
		slices.Sort(fields)
	}
	for _, f := range slices.Compact(fields) {
		if before[f] != after[f] {
			changes = append(changes, fmt.Sprintf("%s %.200s -> %.200s", f, cmp.Or(before[f], "absent"), cmp.Or(after[f], "absent")))
		}
	}
	return changes
}

// compareStep describes the changes of one step, and marks those that occur in only one state of the cluster.
func compareStep(oldHealthy, oldDown, newHealthy, newDown observation) (changes []string) {
	healthy, down := listChanges(oldHealthy, newHealthy), listChanges(oldDown, newDown)
	if newDown[resultField] != oldDown[resultField] && newDown[resultField] == oldHealthy[resultField] {
		// The step no longer needs every node, so its output must be that of a healthy cluster.
		down = append(down, listChanges(oldHealthy, newDown)...)
	}
	for _, c := range healthy {
		if !slices.Contains(down, c) {
			c = "if healthy, " + c
		}
		changes = append(changes, c)
	}
	for _, c := range down {
		if !slices.Contains(healthy, c) {
			changes = append(changes, "if down, "+c)
		}
	}
	return changes
}

// parseAllowed returns the entries of differences.txt, with one for each suite that a line names.
func parseAllowed(text string) (allowed []string, err error) {
	hasReason := false
	for line := range strings.SplitSeq(text, "\n") {
		if line == "" || line[0] == '#' {
			hasReason = line != ""
			continue
		}
		if !hasReason {
			return nil, fmt.Errorf("the difference %q has no reason: begin its paragraph with a comment", line)
		}
		names, rest, _ := strings.Cut(line, ":")
		for name := range strings.SplitSeq(names, ",") {
			allowed = append(allowed, name+":"+rest)
		}
	}
	return allowed, nil
}

// matchDifferences returns the differences that are not allowed, and the allowed ones that were not found.
func matchDifferences(found, allowed []string) (unlisted, unused []string) {
	return slices.DeleteFunc(slices.Clone(found), func(d string) bool { return slices.Contains(allowed, d) }),
		slices.DeleteFunc(slices.Clone(allowed), func(d string) bool { return slices.Contains(found, d) })
}

func TestComparisonReportsChanges(t *testing.T) {
	observe := func(result, output string) observation {
		o := observation{resultField: result}
		o.addOutput(output)
		o.normalizeFields(regexp.MustCompile(""), strings.NewReplacer())
		return o
	}
	found := compareStep(observe("200", `{"n": 1, "etag": "a", "keys": ["k"]}`), observe("503", ""),
		observe("200", `{"n": "1", "etag": "b", "keys": ["k"]}`), observe("200", `{"n": "1", "keys": ["l"]}`))
	unlisted, unused := matchDifferences(found, []string{"if down, result 503 -> 200", "result 200 -> 400"})
	want := []string{`n 1 -> "1"`, "if down, etag present -> absent", `if down, keys.0 "k" -> "l"`}
	if !slices.Equal(unlisted, want) || !slices.Equal(unused, []string{"result 200 -> 400"}) {
		t.Errorf("unlisted %q, unused %q", unlisted, unused)
	}
	if _, err := parseAllowed("# A reason.\nhttp: a\n\nhttp: b\n"); err == nil {
		t.Error("a difference without a reason is accepted")
	}
}
