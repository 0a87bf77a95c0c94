# Which tests the gate, each slice of the long run, and a change get. Sourced by tests/run.
#
# The gate is every test that no slice has taken from it, so no test is in neither.

slices=(tutorial guests mutants models seeds faults speed kubernetes hypervisors ublk queues kills)

# What these tests make or run is no test: pictures, what is kept of releases, and a part of another test.
no_tests='binary(system) & test(/^(watching::pictures|stored::|compatible::record::|runner::skips)/)'

# One guest of each kind.
ublk_of_gate='test(=nbd::what_is_sent_again_undoes_nothing::ublk)'
guests_of_gate='test(/^(map::databases_on_ext4|map::what_was_reported|boot::a_volume_of_fstab)/)
    | test(/^(first_day::|tls::a_device_with|package::after_use|package::fourth_release|first::(blocks|the_database))/)'
guests_of_tutorial='test(/^first::the_page/)'
guests_of_queues='test(/^(nbd::a_queue_goes|boot::fifty::)/)'

# The gate upgrades from the last release in every way, and from the others in some.
upgrades_of_long_run='test(/^upgrade::(second_release::|third_release::nodes_are|a_plan_and_a_grant)/)'

# The tests that each slice takes from the gate, as filters of cargo-nextest.
declare -A taken=(
    [tutorial]="binary(guest) & ($guests_of_tutorial) | test(=readme::the_package_is_built)"
    [guests]="binary(guest) - ($guests_of_gate | $guests_of_tutorial | test(/^hypervisors::|ublk$|_200_kills/))
        | binary(system) & test(/^(backup::s3|pacemaker::device|filesystem::.*_xfs_)/)
        | binary(system) & ($upgrades_of_long_run)"
    [mutants]='test(/^checks::(every_mutation|the_benches)/)
        | test(/model_of_the_data_path_(fails_without|with_three_nodes_in_wide)/)'
    [models]='test(/in_wide_bounds|control_plane_with_a_crash/) - test(three_nodes_in_wide)'
    [seeds]='test(=readme::the_demo_is_built_and_runs)'
    [faults]='none()'
    [speed]='test(/^checks::no_request_takes_more/) | binary(system) & test(/^placement::nine::/)'
    [kubernetes]='binary(csi) - test(/^(chart::|specification::|kubernetes::the_tutorial)/)'
    [hypervisors]='test(/^hypervisors::long_/)'
    [ublk]="binary(guest) & test(/ublk$/) - $ublk_of_gate - $guests_of_queues - test(/_200_kills/)"
    [queues]="binary(guest) & $guests_of_queues"
    [kills]='binary(guest) & test(/_200_kills/)'
)

# The tests of the gate that a slice runs again, with its own settings.
declare -A again=(
    [tutorial]='binary(system) & test(/^(plain_links|hanging_disk|shared_sends|filesystem::(sqlite|postgresql))/)'
    [guests]='none()'
    [mutants]='none()'
    [models]='binary(system) & test(/^(scale::|creating::cut_short)/)'
    [seeds]='binary(simulator) | binary(replay) | binary(system) & test(/^nbd_random::/)
        | kind(lib) & test(/random|propert|seeds_are_clean/)'
    [faults]='binary(system) & test(/^faults::nothing_is_lost/)'
    [speed]='none()'
    [kubernetes]='none()'
    [hypervisors]='none()'
    [ublk]='none()'
    [queues]='none()'
    [kills]='none()'
)

# Each is the default of a variable: one that is set already wins.
declare -A settings_of=(
    [changed]='BLKREPL_FAULT_SECONDS=120'
    [seeds]='BLKREPL_ROUNDS=3 BLKREPL_FUZZ_SECONDS=30'
    [models]='BLKREPL_ROUNDS=10'
    [faults]='BLKREPL_FAULT_SECONDS=1200'
)

gate_filter() {
    local slice filter="all() - ($no_tests)"
    for slice in "${slices[@]}"; do filter+=" - (${taken[$slice]})"; done
    echo "$filter"
}

# The last commit that this work tree has in common with the main branch.
fork_point() { git merge-base HEAD origin/main 2>/dev/null || git merge-base HEAD main 2>/dev/null; }

changed_files() { git diff --name-only --no-renames "$since" && git ls-files --others --exclude-standard; }

# The tests that tests/changed.txt names for the files on standard input, a line each.
tests_of_files() {
    awk '
        NR == FNR && /^[^#]/ {
            split($0, side, " ->")
            for (count = split(side[1], path, " "); count > 0; count--) row[path[count]] = side[2]
        }
        NR == FNR { next }
        split($0, part, /[\/.]/) > 4 && part[2] == "tests" && part[4] != "main" && part[3] ~ /^(system|guest)$/ {
            print (part[3] == "guest" ? "guest::" : "") part[4]
        }
        {
            best = ""
            for (begin in row) if (index($0, begin) == 1 && length(begin) > length(best)) best = begin
            for (count = split(row[best], test, " "); count > 0; count--) print test[count]
        }' tests/changed.txt - | sort -u
}

# The packages whose unit tests may notice a change of the files on standard input, as a filter.
packages_of_files() {
    local file dir
    while read -r file; do
        case $file in
            Cargo.toml | Cargo.lock | .cargo/*) echo '*' && continue ;;
            # A unit test of the commands reads it.
            ctl/dist/proxmox/*) file=ctl/cli/Cargo.toml ;;
            tests/src/* | tests/kit/* | tests/sim/* | tests/Cargo.toml) ;;
            tests/*) continue ;;
        esac
        dir=$(dirname "$file")
        until [ -e "$dir/Cargo.toml" ]; do dir=$(dirname "$dir"); done
        [ "$dir" = . ] || sed -n '/^name = /{s/name = "\(.*\)"/\1/p;q}' "$dir/Cargo.toml"
    done | sort -u | sed 's/.*/rdeps(&) |/' | tr '\n' ' '
    echo 'none()'
}

changed_filter() {
    local test filter='binary(quick) | test(/^checks::(fmt|clippy|core_lints)$/) | test(/^faults::nothing_is_lost/)'
    filter+=" | (($(changed_files | packages_of_files)) - binary(system) - binary(guest)"
    filter+=' - binary(simulator) - binary(csi))'
    for test in $(changed_files | tests_of_files); do
        case $test in
            seeds) filter+=' | binary(simulator)' ;;
            csi) filter+=' | binary(csi)' ;;
            guest::*) filter+=" | binary(guest) & test(/^${test#guest::}::/)" ;;
            *) filter+=" | binary(system) & test(/^$test::/)" ;;
        esac
    done
    echo "($filter) & ($(gate_filter))"
}

# choose PART: sets `selection` to the options of cargo-nextest that select its tests, and adds to its `settings`.
choose() {
    local setting
    selection=(--run-ignored all -E)
    case $1 in
        # By its name, a test of a slice can be had, too.
        gate) [ ${#names[@]} -eq 0 ] && selection+=("$(gate_filter)") || selection+=("not ($no_tests)" "${names[@]}") ;;
        # The ignored tests are the models and the long runs of seeds.
        changed) selection=(-E "$(changed_filter)") ;;
        *) selection+=("(${taken[$1]}) | (${again[$1]})" --profile long) ;;
    esac
    selection=("${selection[@]//$'\n'/ }")
    for setting in ${settings_of[$1]-}; do [ -v "${setting%%=*}" ] || settings+=("$setting"); done
}

# Names the tests that have not run, by program and module.
print_left_out() {
    echo "left out; the gate or a slice has them:"
    nextest list --run-ignored all -E "not ($no_tests)" --message-format oneline |
        awk '
            FILENAME != "-" { has_run[$1, $2]; next }
            !(($1, $2) in has_run) {
                sub(/::.*/, "", $2)
                if (!count[$1, $2]++) modules[$1] = modules[$1] " " $2
                all[$1]++
            }
            END { for (program in all) print "  " program ", " all[program] " tests:" modules[program] }' \
            "$BLKREPL_TIMES" - | sort
}
