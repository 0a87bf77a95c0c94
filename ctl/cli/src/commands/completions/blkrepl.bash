# Completes blkrepl in bash. The program says what fits: a word a line, or ":files".
_blkrepl() {
    local line=${COMP_LINE:0:COMP_POINT} words found kept
    # COMP_WORDS would be cut at each "=" and ":". Without -r, an escaped blank stays in its word.
    read -a words <<<"$line"
    [[ $line == *[^\\][[:space:]] ]] && words+=('')
    words=("${words[@]//[\"\']/}")
    mapfile -t found < <("${1/#\~/$HOME}" complete -- "${words[@]:1}" 2>/dev/null)
    COMPREPLY=()
    if [[ ${found[0]-} == :files ]]; then
        compopt -o default
        return
    fi
    # Readline replaces only the end of such a word.
    kept=${words[-1]%"$2"}
    found=("${found[@]%%$'\t'*}")
    COMPREPLY=("${found[@]#"$kept"}")
    [[ ${found[0]-} != *: ]] || compopt -o nospace
}
complete -F _blkrepl blkrepl
