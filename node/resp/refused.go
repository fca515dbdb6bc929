package resp

import "strings"

// Unsupported are commands that a single Redis has and a cluster has not, with the way out. Those
// of two words are written with a stroke.
var Unsupported = []struct{ names, instead string }{
	{"move", "another database is another bucket: read the key there, then write it here"},
	{"sort sort_ro", "read the members, and sort them"},
	{"lcs", "read both values, and compare them"},
	{
		"hexpire hexpireat hexpiretime hpexpire hpexpireat hpexpiretime httl hpttl hpersist hsetex hgetex hgetdel",
		"fields do not expire: let the key expire",
	},
	{
		"geoadd geodist geohash geopos geosearch geosearchstore georadius georadius_ro georadiusbymember georadiusbymember_ro",
		"keep places in a sorted set under names of your own",
	},
	{"pfadd pfcount pfmerge", "keep the items in a set, and count them by SCARD"},
	{"fcall fcall_ro function|load function|delete function|restore function|dump function|stats function|kill", "use EVAL"},
	{"ssubscribe sunsubscribe spublish pubsub|shardchannels pubsub|shardnumsub", "use SUBSCRIBE and PUBLISH: messages reach all nodes"},
	{"dump restore migrate", "use starling backup"},
	{"save bgsave bgrewriteaof lastsave", "writes are on disk once they are answered; use starling backup for a copy"},
	{"replicaof slaveof failover psync sync", "all nodes are alike: see starling cluster"},
	{
		"acl|list acl|users acl|getuser acl|setuser acl|deluser acl|genpass acl|dryrun acl|log acl|load acl|save",
		"tokens say who may do what: see starling token",
	},
	{
		"client|tracking client|trackinginfo client|caching client|getredir",
		"clients are not told of changes: let them keep copies for a short time",
	},
	{"client|pause client|unpause", "no client waits for another: see starling access for who may write"},
	{"command|getkeysandflags", "use COMMAND GETKEYS"},
	{"config|rewrite", "settings are given to starling serve: see its --help"},
	{"object|idletime object|freq", "reads are not recorded: let unneeded keys expire"},
	{
		"shutdown swapdb monitor debug slowlog latency memory|stats memory|doctor memory|purge memory|malloc-stats",
		"see starling status, and the metrics of the nodes",
	},
}

// alternativeTo returns what to do in place of a command that is refused.
func alternativeTo(name string) (string, bool) {
	for _, r := range Unsupported {
		for n := range strings.FieldsSeq(r.names) {
			if n == name {
				return r.instead, true
			}
		}
	}
	return "", false
}
