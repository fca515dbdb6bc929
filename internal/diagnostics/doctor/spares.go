package doctor

import (
	"slices"

	"github.com/starling-kv/starling/internal/base/shell"
	"github.com/starling-kv/starling/node/api/schema"
)

// AssignSpares returns, by the name of each member that is not running, the name of a running non-member that can replace it.
// A spare serves one member: preferably that of the same name, and otherwise one in its zone.
func AssignSpares(nodes []schema.Node) map[string]string {
	spares := slices.DeleteFunc(slices.Clone(nodes), func(n schema.Node) bool { return n.Member || n.Gone || !n.Alive })
	hasMemberName := func(spare schema.Node) bool {
		return slices.ContainsFunc(nodes, func(n schema.Node) bool { return n.Member && n.Name == spare.Name })
	}
	assigned := make(map[string]string)
	for _, fits := range []func(member, spare schema.Node) bool{
		func(member, spare schema.Node) bool { return spare.Name == member.Name },
		func(member, spare schema.Node) bool { return !hasMemberName(spare) && spare.Zone == member.Zone },
		func(_, spare schema.Node) bool { return !hasMemberName(spare) },
	} {
		for _, n := range nodes {
			if !n.Member || n.Gone || n.MayBeRunning() || assigned[n.Name] != "" {
				continue
			}
			if i := slices.IndexFunc(spares, func(spare schema.Node) bool { return fits(n, spare) }); i >= 0 {
				assigned[n.Name] = spares[i].Name
				spares = slices.Delete(spares, i, i+1)
			}
		}
	}
	return assigned
}

// SuggestForLostMember returns the command for a member that will not return. spare is empty if no node can replace it.
func SuggestForLostMember(member, spare string) string {
	switch spare {
	case "":
		return shell.Command("starling cluster remove %s", member)
	case member:
		return shell.Command("starling cluster replace %s", member)
	}
	return shell.Command("starling cluster replace %s", member, spare)
}
