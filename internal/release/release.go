// Package release numbers Starling's releases, and records which release each node of a cluster runs.
//
// Nodes state their release in the handshake. A feature that the previous release would misunderstand may be used only
// while [Table.FindOldest] returns a release that has it.
package release

import "fmt"

// Number identifies a release by its major version, in the high byte, and its minor version. Later releases have higher
// numbers, and zero means unknown. Numbers are stored, and sent between nodes.
type Number uint16

// The releases that the code tells apart.
const (
	V04 Number = 4 // also stands for the earlier releases, because none of them states its number
	V08 Number = 8
	V09 Number = 9

	// Current is the release of this build.
	Current = V09
	// Previous is the oldest release that may share a cluster with this build.
	Previous = V08
)

// String returns a text such as "0.5", or "" if the release is unknown.
func (n Number) String() string {
	switch n {
	case 0:
		return ""
	case V04:
		return "0.4 or older"
	default:
		return fmt.Sprintf("%d.%d", uint16(n>>8), uint16(n&0xff))
	}
}

// DescribeUpgradePath returns the remedy for a cluster in which a node is older than [Previous].
func DescribeUpgradePath() string {
	return fmt.Sprintf("upgrade one release at a time, and run %v on every node before %v on any", Previous, Current)
}
