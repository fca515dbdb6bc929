package setting

import (
	"strconv"
	"strings"
)

// FindMostCommon returns, for each setting, the value that most of the nodes have. The result does not depend on their order.
func FindMostCommon(nodes []Values) Values {
	common, votes := make(Values), make(map[[2]string]int)
	for _, values := range nodes {
		for name, value := range values {
			votes[[2]string{name, value}]++
			if lead := votes[[2]string{name, value}] - votes[[2]string{name, common[name]}]; lead > 0 || (lead == 0 && value <= common[name]) {
				common[name] = value
			}
		}
	}
	return common
}

// CompareWithPrimary returns the flags that would give a standby node its primary's settings, or "" if it has them. hidesData
// reports whether the node would look for keys in the wrong bucket or on the wrong replicas after a promotion. Settings that only
// one side has are ignored.
func CompareWithPrimary(own, primary Values) (flags string, hidesData bool) {
	var all []string
	for _, d := range All {
		have, isSet := own.Lookup(d.Name)
		want, isKnown := primary.Lookup(d.Name)
		if !isSet || !isKnown || have == want {
			continue
		}
		all = append(all, "--"+d.Name+"="+want)
		switch d.Name {
		case redisMode, "redis-buckets":
			hidesData = true
		case defaultN: // a smaller n is safe, because all replicas of a standby have every record
			ownN, _ := strconv.Atoi(have)
			primaryN, _ := strconv.Atoi(want)
			hidesData = hidesData || ownN > primaryN
		}
	}
	return strings.Join(all, " "), hidesData
}
