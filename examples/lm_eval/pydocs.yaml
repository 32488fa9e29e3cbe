# An lm-eval task: perplexity on the test split that make_data.py writes.
task: pydocs
dataset_path: parquet
dataset_kwargs:
  data_files:
    test: pydocs/test.parquet
test_split: test
output_type: loglikelihood_rolling
doc_to_text: ""
doc_to_target: text
metric_list:
  - metric: word_perplexity
  - metric: bits_per_byte
