package replay

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/kv"
)

// allMembers holds the names of the items in collections.
var allMembers = strings.Split("abcdefghijkl", "")

// generator chooses the commands of one history. It uses only a few templates, because a race needs the same two or three
// commands to meet, which is rare if each is one of two hundred.
type generator struct {
	rng       *rand.Rand
	keys      Keys
	family    family
	templates []template
	members   []string
	shortTTLs bool // whether some TTLs run out during the test
	serverIDs bool // whether the server chooses the IDs of stream entries

	counter   int // the last unique number
	ttls      int // the number of TTLs so far
	streamIDs []string
	etag      struct{ tag, value string } // from the latest PUT
}

// focus is a template, and the data type to use it on.
type focus struct {
	family   family
	template template
}

// listFocuses returns each template once. Those for any type get the given family.
func listFocuses(fallback family) (all []focus) {
	for _, f := range families {
		for _, t := range f.listTemplates() {
			all = append(all, focus{f, t})
		}
	}
	for _, t := range anyType.listTemplates() {
		all = append(all, focus{fallback, t})
	}
	return all
}

func newGenerator(keys Keys, number uint64) *generator {
	rng := rand.New(rand.NewPCG(number, 0))
	all := listFocuses(pick(rng, families))
	const stride = 1009 // a prime, so that consecutive histories differ in their type and still reach every template
	f := all[number*stride%uint64(len(all))]
	g := &generator{
		rng: rng, keys: keys, family: f.family, members: allMembers[:pick(rng, []int{1, 2, 5, 12, 12, 12})],
		shortTTLs: rng.IntN(3) == 0, serverIDs: rng.IntN(2) == 0 && f.template.name() != "XSETID",
	}
	if keys.Siblings {
		for !slices.Contains(strings.Split(allTypes, ","), g.family.name) {
			g.family = pick(rng, families)
		}
		g.templates = listRouteTemplates(g.family.name)
		return g
	}
	if keys.Scope == WholeCluster {
		g.templates = wholeCluster.listTemplates()
	}
	if keys.Scope >= WholeDatabase {
		g.templates = append(g.templates, wholeDatabase.listTemplates()...)
	}
	g.templates = append(g.templates, f.template, f.template, g.family.addition(), parseTemplates(g.family.audit, true)[0],
		pick(rng, parseTemplates(g.family.writes, false)), pick(rng, g.family.listTemplates()), pick(rng, anyType.listTemplates()))
	if rng.IntN(3) == 0 {
		g.templates = append(g.templates, template{text: "DEL $key"})
	}
	// HTTP has no WRONGTYPE error: it lets a key hold several types.
	if !slices.ContainsFunc(g.templates, func(t template) bool { return t.route != nil }) && rng.IntN(10) == 0 {
		g.templates = append(g.templates, template{text: "SET $key $value"})
	}
	return g
}

func pick[T any](rng *rand.Rand, from []T) T { return from[rng.IntN(len(from))] }

// pickKey prefers the first key, so that more commands conflict.
func (g *generator) pickKey() string {
	if g.rng.IntN(2) == 0 {
		return g.keys.Names[0]
	}
	return pick(g.rng, g.keys.Names)
}

// pickNested returns commands for a transaction or script.
func (g *generator) pickNested() (commands []command) {
	for count := 2 + g.rng.IntN(2); len(commands) < count; {
		t, key := pick(g.rng, g.templates), g.pickKey()
		// Without a reply, several commands that let the server choose would have too many possible effects.
		chooses := t.name() == "SPOP" || (t.name() == "XADD" && g.serverIDs)
		repeats := slices.ContainsFunc(commands, func(c command) bool { return c.name == t.name() })
		if t.route == nil && !t.isIterator() && t.name() != "FLUSHALL" && (!chooses || !repeats) {
			commands = append(commands, g.expand(t, key))
		}
	}
	return commands
}

func (g *generator) expandAll(list string, readOnly bool, key string) (commands []command) {
	for _, t := range parseTemplates(list, readOnly) {
		commands = append(commands, g.expand(t, key))
	}
	return commands
}

// expand returns a random command on the key that fits the template.
func (g *generator) expand(t template, key string) command {
	c := command{name: t.name(), readOnly: t.readOnly, route: t.route}
	if t.route != nil {
		return g.expandRoute(c, t, key)
	}
	for choices := range strings.FieldsSeq(t.text) {
		for word := range strings.SplitSeq(pick(g.rng, strings.Split(choices, "|")), ",") {
			args, model := g.expandWord(&c, word, key)
			c.args, c.model = append(c.args, args...), append(c.model, model...)
		}
	}
	return c
}

// expandWord returns the arguments that a word of a template stands for, in the cluster and in Redis.
func (g *generator) expandWord(c *command, word, key string) (args, model []string) {
	switch word {
	case "":
	case "$seconds", "$millis", "$long", "$short", "$onesecond", "$atseconds", "$atmillis":
		var sent, replayed int64
		c.ttl, sent, replayed = g.newTTL(word)
		return []string{strconv.FormatInt(sent, 10)}, []string{strconv.FormatInt(replayed, 10)}
	case "$payload":
		return []string{starlingPayload}, []string{redisPayload}
	case "$key":
		args = []string{key}
	case "$other", "$any":
		if word == "$other" || g.rng.IntN(2) == 0 {
			key = g.keys.Names[(slices.Index(g.keys.Names, key)+1)%len(g.keys.Names)]
		}
		args = []string{key}
	case "$members", "$fields", "$scores", "$zeros":
		args = g.pickItems(word)
	case "$all":
		args = g.members
	case "$values":
		for range 1 + g.rng.IntN(3*len(g.members)) {
			args = append(args, pick(g.rng, []string{g.newValue(), pick(g.rng, g.members)}))
		}
	case "$range":
		args = strings.Fields(pick(g.rng, []string{"0 -1", "0 9", "1 -2", "-6 -1", "7 20", "0 0"}))
	default:
		args = []string{g.expandScalar(word)}
	}
	return args, args
}

func (g *generator) expandScalar(word string) string {
	switch word {
	case "$value":
		return g.newValue()
	case "$unique":
		return g.newNumber()
	case "$member":
		return pick(g.rng, g.members)
	case "$count":
		return strconv.Itoa(1 + g.rng.IntN(9))
	case "$low":
		return pick(g.rng, []string{"-inf", "2", "(4"})
	case "$high":
		return pick(g.rng, []string{"+inf", "7", "(9"})
	case "$id":
		return pick(g.rng, append([]string{"0-1"}, g.streamIDs...))
	case "$lastid":
		if g.serverIDs {
			return g.expandScalar("$id")
		}
		return g.newNumber() + "-1"
	case "$newid":
		if g.serverIDs {
			return "*"
		}
		return g.newNumber() + pick(g.rng, []string{"-1", "-*"})
	}
	if script, ok := scripts[word]; ok {
		return script
	}
	return word
}

func (g *generator) newNumber() string {
	g.counter++
	return strconv.Itoa(100 + g.counter)
}

// newValue returns a unique value. A few are so large that they are stored outside their record.
func (g *generator) newValue() string {
	if g.rng.IntN(30) == 0 {
		return fmt.Sprint("v", g.newNumber(), strings.Repeat("_", kv.InlineLimit))
	}
	return "v" + g.newNumber()
}

// pickItems returns distinct members, with values or scores if the word asks for them.
func (g *generator) pickItems(word string) (args []string) {
	count := min(len(g.members), 1+g.rng.IntN(len(g.members)*3/2))
	for _, i := range g.rng.Perm(len(g.members))[:count] {
		switch member := g.members[i]; word {
		case "$fields":
			args = append(args, member, g.newNumber())
		case "$scores":
			args = append(args, g.expandScalar("$count"), member)
		case "$zeros":
			args = append(args, "0", member)
		default:
			args = append(args, member)
		}
	}
	return args
}

// newTTL returns a TTL with a unique number, and the arguments that set it in the cluster and in Redis.
func (g *generator) newTTL(word string) (t ttl, sent, replayed int64) {
	g.ttls++
	t.number = firstLongTTL*(1+g.rng.IntN(9)) + g.ttls
	t.duration = time.Duration(t.number) * ttlUnit
	unit := time.Second
	if strings.HasSuffix(word, "millis") || word == "$short" {
		unit = time.Millisecond
	}
	if strings.HasPrefix(word, "$at") {
		t.at = time.Now().Add(t.duration).Truncate(unit)
		return t, t.at.UnixNano() / int64(unit), t.at.UnixNano() / int64(unit)
	}
	if word == "$short" || word == "$onesecond" || (word != "$long" && g.shortTTLs && g.rng.IntN(4) > 0) {
		t = ttl{number: g.ttls, duration: max(unit, maxShortTTL/pick(g.rng, []time.Duration{1, 10, 30, 100, 500}))}
	}
	return t, int64(t.duration / unit), int64(time.Duration(t.number) * ttlUnit / unit)
}
