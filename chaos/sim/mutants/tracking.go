package main

// trackingBugs lists bugs in the invalidation of client-side caches.
func trackingBugs() []plantedBug {
	return []plantedBug{
		{
			name: "an invalidation overtakes a reply", breaks: "a cached value is invalidated after its key changes",
			pkg: "./node/resp/tracking", test: "TestInvalidationFollowsTheReply",
			file: "node/resp/tracking/session.go",
			old:  "c.keys[name] == c.session.batch && !c.racedAll",
			new:  "false",
		},
		{
			name: "a failed node invalidates nothing", breaks: "a cache is emptied if a change may have been missed",
			pkg: "./chaos/sim", test: "TestTrackingNoticesMissedChanges",
			file: "internal/watch/keys.go",
			old:  "; wasReplying {",
			new:  "; wasReplying && false {",
		},
	}
}
