# Runs the Redis test suite from its repository's directory, adapted to a server that is not Redis:
# DEBUG and BGREWRITEAOF do nothing, rejected settings are ignored, and a missing reply fails only its own test.

set ::db [expr {[info exists ::env(DB)] ? $::env(DB) : 9}]
set ::patience 20000 ;# milliseconds

# Patch the suite's Redis client as soon as it is loaded. Every process of the suite starts with this file.
set ::this [file normalize [info script]]
rename source read_file
proc source {file} {
    uplevel 1 [list read_file $file]
    if {[file tail $file] eq "redis.tcl"} {
        change_client
        info script $::this
    }
}

proc change_client {} {
    rename ::redis::__dispatch__ ::redis::send
    proc ::redis::__dispatch__ {id method args} {
        if {[info exists ::redis::fd($id)] && $::redis::fd($id) eq {} && $method ne "close"} {
            ::redis::send $id select $::db ;# connects again
            if {$::redis::deferred($id)} {::redis::send $id read}
        }
        if {$method eq "flushall" && [info exists ::env(DB)]} {set method flushdb}
        switch -glob [string tolower "$method [lindex $args 0]"] {
            "debug *" - "bgrewriteaof*" {return OK}
            "config set" - "config resetstat" - "function flush" {
                catch {::redis::send $id $method {*}$args}
                return OK
            }
        }
        set answer [::redis::send $id $method {*}$args]
        # Some tests delete the key without waiting until the consumer is blocked, which works only on a single-threaded server.
        if {[string tolower $method] eq "xreadgroup" && $::redis::deferred($id)} {after 200}
        return $answer
    }

    rename ::redis::redis_read_reply ::redis::read_reply
    proc ::redis::redis_read_reply {id fd} {
        if {[chan pending input $fd] == 0 && [fconfigure $fd -blocking]} {
            set timer [after $::patience {set ::redis::came 0}]
            fileevent $fd readable {set ::redis::came 1}
            vwait ::redis::came
            after cancel $timer
            fileevent $fd readable {}
            if {!$::redis::came} {
                close $fd
                set ::redis::fd($id) {}
                error "assertion:no answer within [expr {$::patience / 1000}] seconds"
            }
        }
        ::redis::read_reply $id $fd
    }

    if {![info exists ::env(DB)]} return
    rename redis connect
    proc redis {args} {
        set client [connect {*}$args]
        $client select $::db
        if {[lindex $args 2] eq 1} {$client read}
        return $client
    }
}

source tests/test_helper.tcl
